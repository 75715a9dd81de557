apiVersion: v2
name: marmot
description: Runs an application on several pods, each with a copy of its SQLite database.
type: application
version: 0.14.0
# The pods use the `sleep` action before they stop.
kubeVersion: ">=1.30.0-0"
