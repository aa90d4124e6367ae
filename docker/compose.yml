# Five nodes on a private network, with DNS discovery. Run `docker/build`, then:
#
#   docker-compose -f docker/compose.yml up -d
#   docker-compose -f docker/compose.yml exec n1 /tollgate status
#
# The HTTP ports are published on 127.0.0.1:7611 to 7615. See docs/guide/docker.md.

x-keygen: &keygen
  image: tollgate:0.12.0
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  network_mode: none
  volumes: ["secret:/run/tollgate"]
  healthcheck: {disable: true}

x-node: &node
  image: tollgate:0.12.0
  command: [node, --config=/etc/tollgate/node.toml]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: {nodes: {aliases: [tollgate]}}
  restart: unless-stopped
  # Allow time to hand off counters.
  stop_grace_period: 15s
  depends_on:
    service-token: {condition: service_completed_successfully}
    secret: {condition: service_completed_successfully}

services:
  # Creates the cluster secret on the first start.
  secret:
    <<: *keygen
    command: [keygen, --keep, --out=/run/tollgate/secret]

  # The same for the token that applications present.
  service-token:
    <<: *keygen
    command: [keygen, --keep, --out=/run/tollgate/service-token]
    depends_on:
      secret: {condition: service_completed_successfully}

  n1:
    <<: *node
    # Mount the directory: a single-file mount would miss a replaced policies.toml.
    volumes: ["./config:/etc/tollgate:ro", "secret:/run/tollgate:ro", "n1:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n1}
    ports: ["127.0.0.1:7611:7600"]

  n2:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "secret:/run/tollgate:ro", "n2:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n2}
    ports: ["127.0.0.1:7612:7600"]

  n3:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "secret:/run/tollgate:ro", "n3:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n3}
    ports: ["127.0.0.1:7613:7600"]

  n4:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "secret:/run/tollgate:ro", "n4:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n4}
    ports: ["127.0.0.1:7614:7600"]

  n5:
    <<: *node
    volumes: ["./config:/etc/tollgate:ro", "secret:/run/tollgate:ro", "n5:/var/lib/tollgate"]
    environment: {TOLLGATE_NODE_ID: n5}
    ports: ["127.0.0.1:7615:7600"]

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
  secret:

networks:
  nodes:
