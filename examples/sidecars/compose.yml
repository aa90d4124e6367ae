# Three replicas of a service behind a balancer, each with a sidecar node. See README.md.
#
# A node and its service share no network namespace, because it would vanish with the container that
# owns it. Either can be killed or restarted alone.

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-healthy: &healthy {condition: service_healthy}

x-keygen: &keygen
  <<: *hardened
  image: ${TOLLGATE_IMAGE:-tollgate:0.12.0}
  network_mode: none
  healthcheck: {disable: true}

x-mounts:
  # A mount of the single file would miss a replaced policies.toml.
  - &config ./config:/etc/tollgate:ro
  - &secret secret:/run/cluster:ro
  - &token token:/run/service:ro

x-node: &node
  <<: *hardened
  image: ${TOLLGATE_IMAGE:-tollgate:0.12.0}
  command: [node, --config=/etc/tollgate/node.toml]
  networks: {default: {aliases: [tollgate]}}
  restart: unless-stopped
  # Allow time to hand off counters.
  stop_grace_period: 15s
  depends_on:
    secret: {condition: service_completed_successfully}
    token: {condition: service_completed_successfully}

x-service: &service
  <<: *hardened
  image: tollgate-sidecars-service
  # The owner of the token's file. A service gets only that token, and never the cluster secret.
  user: "65532:65532"
  volumes: [*token]
  command: [python, -m, uvicorn, "app:app", --host=0.0.0.0, --port=8080]
  healthcheck:
    test: [CMD, python, -S, -c, "import socket; socket.create_connection(('127.0.0.1', 8080))"]
    interval: 3s
    start_period: 2m
  restart: unless-stopped
  depends_on:
    token: {condition: service_completed_successfully}

services:
  # These create the cluster secret and the services' token on the first start.
  secret:
    <<: *keygen
    command: [keygen, --keep, --out=/run/tollgate/secret]
    volumes: ["secret:/run/tollgate"]

  token:
    <<: *keygen
    command: [keygen, --keep, --out=/run/tollgate/token]
    volumes: ["token:/run/tollgate"]

  balancer:
    <<: *hardened
    image: ${BALANCER_IMAGE:-haproxy:3.4-alpine}
    user: "65532:65532"
    command: [haproxy, -db, -f, /etc/haproxy.cfg]
    volumes: ["./haproxy.cfg:/etc/haproxy.cfg:ro"]
    # app.py trusts only this address to name a visitor.
    networks: {default: {ipv4_address: 10.76.0.2}}
    ports: ["127.0.0.1:8081:8080"]
    restart: unless-stopped
    depends_on:
      {node1: *healthy, node2: *healthy, node3: *healthy, service1: *healthy, service2: *healthy, service3: *healthy}

  node1:
    <<: *node
    environment: {TOLLGATE_NODE_ID: node1}
    volumes: [*config, *secret, *token, "node1:/var/lib/tollgate"]
    ports: ["127.0.0.1:7621:7600"]

  service1:
    <<: *service
    environment: {TOLLGATE_URL: "http://node1:7600,http://node2:7600,http://node3:7600", TOLLGATE_TOKEN_FILE: /run/service/token}

  node2:
    <<: *node
    environment: {TOLLGATE_NODE_ID: node2}
    volumes: [*config, *secret, *token, "node2:/var/lib/tollgate"]
    ports: ["127.0.0.1:7622:7600"]

  service2:
    <<: *service
    environment: {TOLLGATE_URL: "http://node2:7600,http://node3:7600,http://node1:7600", TOLLGATE_TOKEN_FILE: /run/service/token}

  node3:
    <<: *node
    environment: {TOLLGATE_NODE_ID: node3}
    volumes: [*config, *secret, *token, "node3:/var/lib/tollgate"]
    ports: ["127.0.0.1:7623:7600"]

  service3:
    <<: *service
    environment: {TOLLGATE_URL: "http://node3:7600,http://node1:7600,http://node2:7600", TOLLGATE_TOKEN_FILE: /run/service/token}

networks:
  default:
    # Docker assigns addresses only from the upper half, so the balancer's stays free.
    ipam: {config: [{subnet: 10.76.0.0/24, ip_range: 10.76.0.128/25, gateway: 10.76.0.1}]}

volumes:
  secret:
  token:
  node1:
  node2:
  node3:
