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

x-proxy: &proxy
  MARMOT_PROXY: 0.0.0.0:8080
  MARMOT_PROXY_TARGET: http://127.0.0.1:3000
  # Docker's default networks, which include the load balancer.
  MARMOT_PROXY_TRUST: 172.16.0.0/12,192.168.0.0/16

x-node: &node
  image: marmot-sample-site
  # The first service builds the image. It must not be pulled, because a registry's image of that name is unrelated.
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

services:
  first:
    <<: *node
    build:
      context: ..
      dockerfile: packaging/site.Containerfile
    pull_policy: build
    environment:
      <<: *proxy
      MARMOT_ADVERTISE_ADDR: first:4223
    # Creates the database only once. After the loss of its volume, the node would otherwise serve an empty site.
    command:
      - sh
      - -c
      - test -s /cluster/invitation || export MARMOT_CREATE=true; exec marmot serve /data/app.db --files /data/uploads -- python3 /app/tracker.py /data/app.db 3000
    volumes:
      - first:/data
      - cluster:/cluster:ro

  # Creates the invitation once and exits. It shares the first node's network to reach that node's gateway.
  invitation:
    <<: *node
    restart: "no"
    network_mode: service:first
    depends_on:
      first:
        condition: service_healthy
    command:
      - sh
      - -c
      - test -s /cluster/invitation || marmot invite /data/app.db --uses 2 --expires 365d --address first:4223 > /cluster/invitation
    healthcheck:
      disable: true
    volumes:
      - first:/data
      - cluster:/cluster

  second:
    <<: *node
    environment:
      <<: *proxy
      MARMOT_ADVERTISE_ADDR: second:4223
      MARMOT_JOIN: /cluster/invitation
    depends_on:
      invitation:
        condition: service_completed_successfully
    volumes:
      - second:/data
      - cluster:/cluster:ro

  third:
    <<: *node
    environment:
      <<: *proxy
      MARMOT_ADVERTISE_ADDR: third:4223
      MARMOT_JOIN: /cluster/invitation
    depends_on:
      invitation:
        condition: service_completed_successfully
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
