# Three nodes on one host. See README.md beside this file.
x-node: &node
  image: collect-node
  build:
    context: ../..
    dockerfile: examples/deploy/Containerfile
  environment: &environment
    COLLECT_HTTP__BIND: 0.0.0.0:8700
    COLLECT_HTTP__INSECURE: "true" # the ports below are open to this host alone
    COLLECT_MESH__KEY_FILE: /run/secrets/cluster_key
    COLLECT_MESH__SEEDS: nodes
    COLLECT_ROOTS__DEFAULT__SHARED: "true" # all see the folder ./work
  networks:
    default:
      aliases: [nodes] # one name for all
  read_only: true
  tmpfs: [/tmp]
  secrets: [cluster_key]
  restart: unless-stopped
  stop_grace_period: 30s
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  a:
    <<: *node
    hostname: a
    ports: ["127.0.0.1:8700:8700"]
    volumes: ["a:/data", "./work:/work"]
  b:
    <<: *node
    hostname: b
    ports: ["127.0.0.1:8710:8700"]
    volumes: ["b:/data", "./work:/work"]
  c:
    <<: *node
    hostname: c
    ports: ["127.0.0.1:8720:8700"]
    volumes: ["c:/data", "./work:/work"]

networks:
  default: {}

secrets:
  cluster_key:
    file: cluster.key

volumes:
  a:
  b:
  c:
