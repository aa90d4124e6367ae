# Three replicas of a service, each with a sidecar node, share a limit of ten requests per minute.
# Run `docker/build --demo`, then:
#
#   docker-compose -f docker/compose.sidecar.yml up -d
#   for i in $(seq 12); do curl -s http://127.0.0.1:$((8081 + i % 3))/ ; echo; done
#
# Each service shares its node's network namespace, as in a pod, and connects over 127.0.0.1.
version: "3.8"

x-once: &once
  image: tollgate:0.10.0
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  network_mode: none
  # This volume also holds the CA key, which every node can read. Use it only for local trials.
  volumes: ["certificates:/run/tollgate"]
  healthcheck: {disable: true}

x-node: &node
  image: tollgate:0.10.0
  command: [node, --config=/etc/tollgate/sidecar.toml]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s
  depends_on:
    certificates: {condition: service_completed_successfully}
    client: {condition: service_completed_successfully}

x-service: &service
  image: tollgate-demo:0.10.0
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  volumes: ["certificates:/run/tollgate:ro"]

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
    environment: {TOLLGATE_NODE_ID: n1, TOLLGATE_QUIC_ADVERTISE: 172.31.77.11}
    networks: {nodes: {ipv4_address: 172.31.77.11, aliases: [tollgate]}}
    ports: ["127.0.0.1:8081:8080"]

  service1:
    <<: *service
    command: [--name=service1, --certificates=/run/tollgate]
    network_mode: "service:node1"
    depends_on:
      node1: {condition: service_healthy}

  node2:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro", "node2:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n2, TOLLGATE_QUIC_ADVERTISE: 172.31.77.12}
    networks: {nodes: {ipv4_address: 172.31.77.12, aliases: [tollgate]}}
    ports: ["127.0.0.1:8082:8080"]

  service2:
    <<: *service
    command: [--name=service2, --certificates=/run/tollgate]
    network_mode: "service:node2"
    depends_on:
      node2: {condition: service_healthy}

  node3:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro", "node3:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n3, TOLLGATE_QUIC_ADVERTISE: 172.31.77.13}
    networks: {nodes: {ipv4_address: 172.31.77.13, aliases: [tollgate]}}
    ports: ["127.0.0.1:8083:8080"]

  service3:
    <<: *service
    command: [--name=service3, --certificates=/run/tollgate]
    network_mode: "service:node3"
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
