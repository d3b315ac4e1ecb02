# A three-node Kvorum cluster on its own network. It can grow to five nodes.
#
#   printf '%s\n' KVORUM_SECRET=$(openssl rand -hex 32) KVORUM_LEVEL=linear \
#     KVORUM_ADMIN_PORT=8379 COMPOSE_PROFILES=backup >.env
#   docker compose up --build --detach --wait
#   redis-cli -p 6379 set greeting hello
#   redis-cli -p 6381 get greeting
#
# Write .env once, and keep it out of version control. The first start fixes the level `linear` or its
# absence. Queues and locks need it; for a cache or a sharded cluster, leave KVORUM_LEVEL out. A cache
# also needs KVORUM_MAXMEMORY_POLICY=allkeys-lru. The console is at http://localhost:8379.
#
# The nodes are published on localhost only, on ports from 6379 up. Plain clients can use any node
# for any key. Sentinel clients, and with KVORUM_CLUSTER_ENABLED=yes cluster clients, are sent to the
# host names kvorum1 to kvorum3. These resolve inside the network. On the host, add to /etc/hosts:
#
#   127.0.0.1 kvorum1 kvorum2 kvorum3 kvorum4 kvorum5
#
# If all clients run on the host, this works too:
#
#   KVORUM_ANNOUNCE_CLIENT=127.0.0.1 docker compose up --detach --wait
#
# Data and daily backups are kept in the volumes; `docker compose --profile '*' down --volumes` deletes
# both. To copy the backups out: docker compose cp backup:/data backups
#
# Below `linear`, to grow to five nodes and shrink back to three, while clients keep running:
#
#   docker compose exec kvorum1 kvorum cluster commit layout spread         so that all five hold keys
#   docker compose --profile five up --detach --wait
#   docker compose exec kvorum1 kvorum cluster status                       until it says: change none
#   docker compose exec kvorum1 kvorum cluster commit remove n4 n5
#   docker compose exec kvorum1 kvorum cluster status                       until it says: change none
#   docker compose --profile five stop kvorum4 kvorum5

name: kvorum

x-node: &node
  image: kvorum
  # Only kvorum1 builds it: parallel builds of one tag can fail.
  pull_policy: never
  restart: unless-stopped
  networks: [kvorum]
  stop_grace_period: 15s
  ulimits:
    nofile: 65536

# An empty value is the default of the program. What would change a running cluster comes only from .env.
x-settings: &settings
  KVORUM_CLUSTER: compose
  # The initial members. The other nodes join them.
  KVORUM_MEMBERS: 1=kvorum1:6379,2=kvorum2:6380,3=kvorum3:6381
  # A node that knows of its removal rejoins without its data when it is restarted.
  KVORUM_REJOIN: "yes"
  # The address advertised to cluster-aware clients, instead of the host names.
  KVORUM_ANNOUNCE_CLIENT: ${KVORUM_ANNOUNCE_CLIENT:-}
  # Shared secret for node-to-node authentication.
  KVORUM_SECRET: ${KVORUM_SECRET:?put KVORUM_SECRET into .env, see the head of compose.yaml}
  # `spread` shards like Redis Cluster; `together` keeps all keys on three nodes, and lets one request
  # combine any of them.
  KVORUM_LAYOUT: ${KVORUM_LAYOUT:-together}
  # With `together`, `no` looks like one standalone Redis. Cluster clients need `yes`.
  KVORUM_CLUSTER_ENABLED: ${KVORUM_CLUSTER_ENABLED:-no}
  # The containers share the machine's memory, and there are up to five.
  KVORUM_MAXMEMORY: ${KVORUM_MAXMEMORY:-12%}
  KVORUM_MAXMEMORY_POLICY: ${KVORUM_MAXMEMORY_POLICY:-}
  # The console and /metrics. Only that of kvorum1 is published.
  KVORUM_ADMIN_PORT: ${KVORUM_ADMIN_PORT:-}
  KVORUM_ADMIN_BIND: 0.0.0.0
  # The level, or else the read and write quorums, which are 1 and 2. With R + W > N no read is stale.
  KVORUM_LEVEL: ${KVORUM_LEVEL:-}
  KVORUM_N: ${KVORUM_N:-3}
  KVORUM_R: ${KVORUM_R:-}
  KVORUM_W: ${KVORUM_W:-}

services:
  kvorum1:
    <<: *node
    build: .
    environment:
      <<: *settings
      KVORUM_NODE_ID: 1
      KVORUM_PORT: 6379
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:${KVORUM_ADMIN_PORT:-}:${KVORUM_ADMIN_PORT:-8379}"]
    volumes: ["kvorum1:/data"]

  kvorum2:
    <<: *node
    environment:
      <<: *settings
      KVORUM_NODE_ID: 2
      KVORUM_PORT: 6380
    ports: ["127.0.0.1:6380:6380"]
    volumes: ["kvorum2:/data"]

  kvorum3:
    <<: *node
    environment:
      <<: *settings
      KVORUM_NODE_ID: 3
      KVORUM_PORT: 6381
    ports: ["127.0.0.1:6381:6381"]
    volumes: ["kvorum3:/data"]

  kvorum4:
    <<: *node
    profiles: [five]
    environment:
      <<: *settings
      KVORUM_NODE_ID: 4
      KVORUM_ANNOUNCE_HOST: kvorum4
      KVORUM_PORT: 6382
    ports: ["127.0.0.1:6382:6382"]
    volumes: ["kvorum4:/data"]

  kvorum5:
    <<: *node
    profiles: [five]
    environment:
      <<: *settings
      KVORUM_NODE_ID: 5
      KVORUM_ANNOUNCE_HOST: kvorum5
      KVORUM_PORT: 6383
    ports: ["127.0.0.1:6383:6383"]
    volumes: ["kvorum5:/data"]

  # A backup at 03:00 UTC, through the first node that can take it. The last seven are kept.
  backup:
    <<: *node
    profiles: [backup]
    init: true
    healthcheck: {disable: true}
    entrypoint: [sh, -c]
    command:
      - |
        while sleep $$((86400 - ($$(date +%s) - 3 * 3600) % 86400)); do
          for node in kvorum1:6379 kvorum2:6380 kvorum3:6381; do
            kvorum backup /data --keep 7 --host $$node && break
          done
        done
    volumes: ["backups:/data"]

networks:
  kvorum: {}

volumes:
  kvorum1: {}
  kvorum2: {}
  kvorum3: {}
  kvorum4: {}
  kvorum5: {}
  backups: {}
