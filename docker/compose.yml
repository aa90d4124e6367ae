# Five nodes on a private network, with DNS discovery. Run `docker/build`, then:
#
#   docker-compose -f docker/compose.yml up -d
#   docker-compose -f docker/compose.yml exec n1 /tollgate status --token-file /etc/tollgate/token
#
# The HTTP ports are published on 127.0.0.1:7611 to 7615. See docs/docker.md.
version: "3.8"

x-once: &once
  image: tollgate:0.1.0
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  network_mode: none
  # This volume also holds the CA key, which every node can read. Use it only for local trials.
  volumes: ["certificates:/run/tollgate"]
  healthcheck: {disable: true}

x-node: &node
  image: tollgate:0.1.0
  command: [node, --config=/etc/tollgate/node.toml]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Mount the directory: a single-file mount would miss a replaced policies.toml.
  volumes: ["./config:/etc/tollgate:ro", "certificates:/run/tollgate:ro"]
  tmpfs: ["/var/lib/tollgate:uid=65532,gid=65532,mode=0700,size=1m"]
  restart: unless-stopped
  # Allow time to hand off counters.
  stop_grace_period: 15s
  depends_on:
    certificates: {condition: service_completed_successfully}

services:
  authority:
    <<: *once
    command: [certs, init, --keep, --cluster=compose, --out=/run/tollgate]

  certificates:
    <<: *once
    command: [certs, issue, --replace, "--node=n1,n2,n3,n4,n5", --authority=/run/tollgate, --out=/run/tollgate]
    depends_on:
      authority: {condition: service_completed_successfully}

  n1:
    <<: *node
    environment: {TOLLGATE_NODE_ID: n1, TOLLGATE_QUIC_ADVERTISE: 172.31.76.11}
    networks: {nodes: {ipv4_address: 172.31.76.11, aliases: [tollgate]}}
    ports: ["127.0.0.1:7611:7600"]

  n2:
    <<: *node
    environment: {TOLLGATE_NODE_ID: n2, TOLLGATE_QUIC_ADVERTISE: 172.31.76.12}
    networks: {nodes: {ipv4_address: 172.31.76.12, aliases: [tollgate]}}
    ports: ["127.0.0.1:7612:7600"]

  n3:
    <<: *node
    environment: {TOLLGATE_NODE_ID: n3, TOLLGATE_QUIC_ADVERTISE: 172.31.76.13}
    networks: {nodes: {ipv4_address: 172.31.76.13, aliases: [tollgate]}}
    ports: ["127.0.0.1:7613:7600"]

  n4:
    <<: *node
    environment: {TOLLGATE_NODE_ID: n4, TOLLGATE_QUIC_ADVERTISE: 172.31.76.14}
    networks: {nodes: {ipv4_address: 172.31.76.14, aliases: [tollgate]}}
    ports: ["127.0.0.1:7614:7600"]

  n5:
    <<: *node
    environment: {TOLLGATE_NODE_ID: n5, TOLLGATE_QUIC_ADVERTISE: 172.31.76.15}
    networks: {nodes: {ipv4_address: 172.31.76.15, aliases: [tollgate]}}
    ports: ["127.0.0.1:7615:7600"]

volumes:
  certificates:

networks:
  nodes:
    ipam: {config: [{subnet: 172.31.76.0/24}]}
