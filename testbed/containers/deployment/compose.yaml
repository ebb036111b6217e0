# Seam as it is deployed: a gateway, and one prefill and two decode engines, each with its agent. The engines are mocks.
# Start it with `../fleet up`, or with `docker compose up` in this directory where images can be pulled.
# Ports on this host: gateway 28985, console 28980, engines 28100, 28200 and 28201, Prometheus 29091.

x-container: &container
  image: ${SEAM_IMAGE:-seam:testbed}
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  init: true

x-service: &service
  <<: *container
  depends_on:
    init:
      condition: service_completed_successfully
  restart: on-failure
  # A process that is short of CPU time cannot time its paths, so these come before the monitoring.
  cpu_shares: 8192

# An agent shares its engine's network namespace and host name, as a sidecar does.
x-agent: &agent
  <<: *service
  depends_on: [gateway]
  entrypoint: >-
    seam-agent --engine http://127.0.0.1:8000 --seed gateway --secret-file /etc/seam/secret
    --kv-interface eth0 --set metrics.bind=0.0.0.0:7986
  volumes: ["secrets:/etc/seam:ro"]

x-engine: &engine
  <<: *service
  entrypoint: seamctl mock-engine --host 0.0.0.0 --port 8000 --token-ms 50

services:
  init:
    <<: *container
    container_name: seam-fleet-init
    build:
      context: ../../..
      dockerfile: testbed/containers/Dockerfile
      args:
        SEAM_COMMIT: ${SEAM_COMMIT:-}
        SEAM_PROFILE: ${SEAM_PROFILE:-dev}
    command:
      - sh
      - -ec
      - |
        umask 077
        [ -s /etc/seam/secret ] || seamctl secret >/etc/seam/secret
        [ -s /etc/seam/token ] || head -c 24 /dev/urandom | base64 >/etc/seam/token
    network_mode: none
    volumes: ["secrets:/etc/seam"]

  gateway:
    <<: *service
    container_name: seam-gateway
    command: >-
      seam-agent --host 0.0.0.0 --secret-file /etc/seam/secret --journal /var/lib/seam/journal
      --set node.name=gateway --set metrics.bind=0.0.0.0:7986
      --set api.bind=0.0.0.0:7980 --set api.token_file=/etc/seam/token
    environment:
      SEAM_TOKEN_FILE: /etc/seam/token
    ports: ["127.0.0.1:28985:7985", "127.0.0.1:28980:7980"]
    volumes: ["secrets:/etc/seam:ro", "gateway:/var/lib/seam"]

  p0:
    <<: *engine
    container_name: seam-p0-engine
    hostname: p0
    command: --role prefill --name p0
    ports: ["127.0.0.1:28100:8000"]

  p0-agent:
    <<: *agent
    container_name: seam-p0-agent
    network_mode: service:p0
    command: --role prefill

  d0:
    <<: *engine
    container_name: seam-d0-engine
    hostname: d0
    command: --role decode --name d0
    ports: ["127.0.0.1:28200:8000"]

  d0-agent:
    <<: *agent
    container_name: seam-d0-agent
    network_mode: service:d0
    command: --role decode

  d1:
    <<: *engine
    container_name: seam-d1-engine
    hostname: d1
    command: --role decode --name d1
    ports: ["127.0.0.1:28201:8000"]

  d1-agent:
    <<: *agent
    container_name: seam-d1-agent
    network_mode: service:d1
    command: --role decode

  clients:
    <<: *service
    container_name: seam-clients
    command: sh /testbed/clients
    depends_on: [gateway]
    volumes: ["./clients:/testbed/clients:ro"]

  prometheus:
    <<: *container
    image: ${SEAM_PROMETHEUS_IMAGE:-prom/prometheus:v2.53.4}
    container_name: seam-fleet-prometheus
    entrypoint: prometheus
    command: --config.file=/testbed/prometheus.yml --storage.tsdb.path=/prometheus --storage.tsdb.retention.time=1d
    depends_on: [gateway, p0, d0, d1]
    ports: ["127.0.0.1:29091:9090"]
    tmpfs: ["/prometheus:size=512m,uid=10001,gid=10001,mode=0700"]
    volumes:
      - ./prometheus.yml:/testbed/prometheus.yml:ro
      - ../../monitoring/prometheus:/etc/prometheus:ro

volumes:
  secrets:
  gateway:
