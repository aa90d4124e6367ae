# Three replicas of a service, each with a sidecar node, share a limit of ten requests per minute.
# Run `docker/build --demo`, then:
#
#   docker-compose -f docker/compose.sidecar.yml up -d
#   for i in $(seq 12); do curl -s http://127.0.0.1:$((8081 + i % 3))/ ; echo; done
#
# A node and its service share no network namespace, because it would vanish with the container that
# owns it. Either can be killed or restarted alone. The nodes' pages are on 127.0.0.1:8091 to 8093.
version: "3.8"

x-once: &once
  image: tollgate:0.11.0
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  network_mode: none
  # This volume also holds the CA key, which every node can read. Use it only for local trials.
  volumes: ["certificates:/run/tollgate"]
  healthcheck: {disable: true}

x-token: &token {TOLLGATE_TOKEN_FILE: /etc/tollgate/token}

x-node: &node
  image: tollgate:0.11.0
  command: [node, --config=/etc/tollgate/sidecar.toml]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 15s
  depends_on:
    certificates: {condition: service_completed_successfully}
    client: {condition: service_completed_successfully}

x-service: &service
  image: tollgate-demo:0.11.0
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes: ["certificates:/run/tollgate:ro"]
  networks: [nodes]
  restart: unless-stopped
  # For a service that calls the HTTP API on port 7600. The demo has a certificate instead.
  environment: {TOLLGATE_TOKEN: a-service-token-that-everybody-knows}

services:
  authority:
    <<: *once
    command: [certs, init, --keep, --cluster=demo, --out=/run/tollgate]

  certificates:
    <<: *once
    command: [certs, issue, --replace, "--node=n1,n2,n3", --authority=/run/tollgate, --out=/run/tollgate]
    depends_on:
      authority: {condition: service_completed_successfully}

  client:
    <<: *once
    command: [certs, issue, --replace, --client=client, --authority=/run/tollgate, --out=/run/tollgate]
    depends_on:
      authority: {condition: service_completed_successfully}

  node1:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro", "node1:/var/lib/tollgate"]
    environment: {<<: *token, TOLLGATE_NODE_ID: n1, TOLLGATE_QUIC_ADVERTISE: 172.31.77.11}
    networks: {nodes: {ipv4_address: 172.31.77.11, aliases: [tollgate]}}
    ports: ["127.0.0.1:8091:7600"]

  service1:
    <<: *service
    command: [--name=service1, "--node=172.31.77.11:7601", --certificates=/run/tollgate]
    ports: ["127.0.0.1:8081:8080"]
    depends_on:
      node1: {condition: service_healthy}

  node2:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro", "node2:/var/lib/tollgate"]
    environment: {<<: *token, TOLLGATE_NODE_ID: n2, TOLLGATE_QUIC_ADVERTISE: 172.31.77.12}
    networks: {nodes: {ipv4_address: 172.31.77.12, aliases: [tollgate]}}
    ports: ["127.0.0.1:8092:7600"]

  service2:
    <<: *service
    command: [--name=service2, "--node=172.31.77.12:7601", --certificates=/run/tollgate]
    ports: ["127.0.0.1:8082:8080"]
    depends_on:
      node2: {condition: service_healthy}

  node3:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro", "node3:/var/lib/tollgate"]
    environment: {<<: *token, TOLLGATE_NODE_ID: n3, TOLLGATE_QUIC_ADVERTISE: 172.31.77.13}
    networks: {nodes: {ipv4_address: 172.31.77.13, aliases: [tollgate]}}
    ports: ["127.0.0.1:8093:7600"]

  service3:
    <<: *service
    command: [--name=service3, "--node=172.31.77.13:7601", --certificates=/run/tollgate]
    ports: ["127.0.0.1:8083:8080"]
    depends_on:
      node3: {condition: service_healthy}

volumes:
  node1:
  node2:
  node3:
  certificates:

networks:
  nodes:
    ipam: {config: [{subnet: 172.31.77.0/24}]}
