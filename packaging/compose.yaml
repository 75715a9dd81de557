# Runs the sample site on three nodes behind a load balancer, at http://127.0.0.1:8080. The build must be for Linux.
#
#     deno task build
#     docker compose --file packaging/compose.yaml up --build
#
# Once the log says "broker cluster formed", open issues and kill any node. Ctrl-C makes the visitors check their issues:
#
#     python3 examples/visitors.py 127.0.0.1:8080
#     docker compose --file packaging/compose.yaml kill first
name: marmot

x-options: &options
  MARMOT_PEERS: first,second,third
  MARMOT_PEER_SECRET_FILE: /cluster/secret
  MARMOT_PROXY: 0.0.0.0:8080
  MARMOT_PROXY_TARGET: http://127.0.0.1:3000
  # Docker's default networks, which include the load balancer.
  MARMOT_PROXY_TRUST: 172.16.0.0/12,192.168.0.0/16

x-node: &node
  image: marmot-sample-site
  # The service `secret` builds the image. It must not be pulled, because a registry's image of that name is unrelated.
  pull_policy: never
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  # Allows time to finish requests, and to publish and back up the application's last changes before shutdown.
  stop_grace_period: 75s
  depends_on:
    secret:
      condition: service_completed_successfully

services:
  # Generates the secret with which the nodes admit each other, unless it exists, and exits.
  secret:
    <<: *node
    build:
      context: ..
      dockerfile: packaging/site.Containerfile
    pull_policy: build
    restart: "no"
    depends_on: {}
    command:
      - sh
      - -c
      - umask 077; test -s /cluster/secret || head -c 48 /dev/urandom | base64 > /cluster/secret
    healthcheck:
      disable: true
    volumes:
      - cluster:/cluster

  first:
    <<: *node
    hostname: first
    environment:
      <<: *options
      MARMOT_ADVERTISE_ADDR: first:4223
    volumes:
      - first:/data
      - cluster:/cluster:ro

  second:
    <<: *node
    hostname: second
    environment:
      <<: *options
      MARMOT_ADVERTISE_ADDR: second:4223
    volumes:
      - second:/data
      - cluster:/cluster:ro

  third:
    <<: *node
    hostname: third
    environment:
      <<: *options
      MARMOT_ADVERTISE_ADDR: third:4223
    volumes:
      - third:/data
      - cluster:/cluster:ro

  balancer:
    image: docker.io/library/haproxy:3.2
    restart: unless-stopped
    ports:
      - 127.0.0.1:8080:8080
    volumes:
      - ./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro

volumes:
  first:
  second:
  third:
  cluster:
