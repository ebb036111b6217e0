# A mesh of two prefill and four decode hosts, with a load generator and monitoring.
# Start it with `docker compose up` in this directory where images can be pulled, or with `./mesh up` anywhere.
# Ports on this host: agents 27980 to 27985, Prometheus 29090, Grafana 23000 (--profile grafana).

x-seam: &seam
  image: ${SEAM_IMAGE:-seam:testbed}
  build:
    context: ../..
    dockerfile: testbed/containers/Dockerfile
    args:
      SEAM_COMMIT: ${SEAM_COMMIT:-}
      SEAM_PROFILE: ${SEAM_PROFILE:-dev}
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-agent: &agent
  <<: *seam
  depends_on:
    init:
      condition: service_completed_successfully
  # A host that is short of CPU time cannot time its paths, so the agents come before the load and the monitoring.
  cpu_shares: 8192
  shm_size: 96m
  init: true
  stop_grace_period: 20s
  restart: on-failure
  # A machine that is also compiling starts the containers slowly.
  healthcheck:
    interval: 5s
    timeout: 5s
    retries: 24
    start_period: 90s
    test: ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:7980/readyz"]

services:
  init:
    <<: *seam
    container_name: seam-init
    command: ["/bin/sh", "/testbed/init"]
    network_mode: none
    environment:
      SEAM_PROFILE: ${SEAM_PROFILE:-dev}
    volumes:
      - ./init:/testbed/init:ro
      - config:/etc/seam

  p0:
    <<: *agent
    container_name: seam-p0
    command: ["seam-agent", "--config", "/etc/seam/p0/agent.toml"]
    ports: ["127.0.0.1:27980:7980"]
    volumes: ["config:/etc/seam:ro", "p0:/var/lib/seam"]
    networks:
      mesh: {ipv4_address: 10.77.0.10}
      rail-a: {ipv4_address: 10.77.1.10}
      rail-b: {ipv4_address: 10.77.2.10}

  # Its journal is on a small separate disk, so that a test can fill it.
  p1:
    <<: *agent
    container_name: seam-p1
    command: ["seam-agent", "--config", "/etc/seam/p1/agent.toml"]
    ports: ["127.0.0.1:27981:7980"]
    volumes: ["config:/etc/seam:ro", "p1:/var/lib/seam"]
    tmpfs: ["/var/lib/seam/journal:size=48m,uid=10001,gid=10001,mode=0700"]
    networks:
      mesh: {ipv4_address: 10.77.0.11}
      rail-a: {ipv4_address: 10.77.1.11}
      rail-b: {ipv4_address: 10.77.2.11}

  d0:
    <<: *agent
    container_name: seam-d0
    command: ["seam-agent", "--config", "/etc/seam/d0/agent.toml"]
    ports: ["127.0.0.1:27982:7980"]
    volumes: ["config:/etc/seam:ro", "d0:/var/lib/seam"]
    networks:
      mesh: {ipv4_address: 10.77.0.20}
      rail-a: {ipv4_address: 10.77.1.20}
      rail-b: {ipv4_address: 10.77.2.20}

  d1:
    <<: *agent
    container_name: seam-d1
    command: ["seam-agent", "--config", "/etc/seam/d1/agent.toml"]
    ports: ["127.0.0.1:27983:7980"]
    volumes: ["config:/etc/seam:ro", "d1:/var/lib/seam"]
    networks:
      mesh: {ipv4_address: 10.77.0.21}
      rail-a: {ipv4_address: 10.77.1.21}
      rail-b: {ipv4_address: 10.77.2.21}

  d2:
    <<: *agent
    container_name: seam-d2
    command: ["seam-agent", "--config", "/etc/seam/d2/agent.toml"]
    ports: ["127.0.0.1:27984:7980"]
    volumes: ["config:/etc/seam:ro", "d2:/var/lib/seam"]
    networks:
      mesh: {ipv4_address: 10.77.0.22}
      rail-a: {ipv4_address: 10.77.1.22}
      rail-b: {ipv4_address: 10.77.2.22}

  d3:
    <<: *agent
    container_name: seam-d3
    command: ["seam-agent", "--config", "/etc/seam/d3/agent.toml"]
    ports: ["127.0.0.1:27985:7980"]
    volumes: ["config:/etc/seam:ro", "d3:/var/lib/seam"]
    networks:
      mesh: {ipv4_address: 10.77.0.23}
      rail-a: {ipv4_address: 10.77.1.23}
      rail-b: {ipv4_address: 10.77.2.23}

  # To replay a request trace, plain or gzip, set SEAM_LOAD_TRACE to its absolute path.
  load:
    <<: *seam
    container_name: seam-load
    command: ["/bin/sh", "/testbed/load"]
    init: true
    stop_grace_period: 15s
    restart: on-failure
    depends_on:
      p0: {condition: service_healthy}
      p1: {condition: service_healthy}
      d0: {condition: service_healthy}
      d1: {condition: service_healthy}
      d2: {condition: service_healthy}
      d3: {condition: service_healthy}
    environment:
      SEAM_AGENT: http://p0:7980,http://p1:7980,http://d0:7980,http://d1:7980,http://d2:7980,http://d3:7980
      SEAM_TOKEN_FILE: /etc/seam/token
      SEAM_PROFILE: ${SEAM_PROFILE:-dev}
      SEAM_LOAD_RATE: ${SEAM_LOAD_RATE:-}
      SEAM_LOAD_SPEEDUP: ${SEAM_LOAD_SPEEDUP:-1}
      SEAM_LOAD_MIX: ${SEAM_LOAD_MIX:-batch=45,interactive=40,release=15}
      SEAM_LOAD_KV_SCALE: ${SEAM_LOAD_KV_SCALE:-0.0005}
    volumes:
      - config:/etc/seam:ro
      - ./load:/testbed/load:ro
      - ${SEAM_LOAD_TRACE:-/dev/null}:/trace:ro
    networks: [mesh]

  prometheus:
    image: ${SEAM_PROMETHEUS_IMAGE:-prom/prometheus:v2.53.4}
    container_name: seam-prometheus
    entrypoint: ["prometheus"]
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=1d
      - --web.enable-lifecycle
    user: "10001:10001"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on:
      init:
        condition: service_completed_successfully
    ports: ["127.0.0.1:29090:9090"]
    tmpfs: ["/prometheus:size=512m,uid=10001,gid=10001,mode=0700"]
    volumes:
      - ../monitoring/prometheus:/etc/prometheus:ro
      - config:/etc/seam:ro
    networks: [mesh]

  # Only where its image can be pulled: docker compose -f testbed/containers/compose.yaml --profile grafana up
  grafana:
    image: grafana/grafana:11.4.0
    container_name: seam-grafana
    profiles: [grafana]
    user: "10001:10001"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/seam.json
    ports: ["127.0.0.1:23000:3000"]
    tmpfs: ["/var/lib/grafana:uid=10001,gid=10001", "/tmp"]
    volumes:
      - ../monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ../monitoring/grafana/seam.json:/var/lib/grafana/dashboards/seam.json:ro
    networks: [mesh]

networks:
  mesh:
    name: seam-mesh
    ipam: {config: [{subnet: 10.77.0.0/24}]}
  rail-a:
    name: seam-rail-a
    internal: true
    ipam: {config: [{subnet: 10.77.1.0/24}]}
  rail-b:
    name: seam-rail-b
    internal: true
    ipam: {config: [{subnet: 10.77.2.0/24}]}

volumes:
  config:
  p0:
  p1:
  d0:
  d1:
  d2:
  d3:
