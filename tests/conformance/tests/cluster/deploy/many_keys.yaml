name: shop
services:
  migrate: {image: busybox, command: "true"}
  plain: {image: busybox, command: sleep 999, depends_on: {migrate: {condition: service_completed_successfully}}}
  full:
    image: busybox
    entrypoint: [sleep]
    healthcheck: {interval: 5s}
    ports: ["8080:80", "81"]
    volumes: ["data:/data", "/etc/hostname:/h:ro", "/anon", {type: volume, source: other, target: /o, volume: {subpath: a}}]
    tmpfs: [/tmp]
    secrets: [s]
    configs: [c]
    ulimits: {core: 0}
    logging: {driver: json-file}
    networks: {default: {aliases: [x]}, n: {}}
    dns: [127.0.0.1]
    deploy:
      replicas: 0
      resources: {limits: {memory: 50M}}
      placement: {constraints: [node.role==manager]}
      restart_policy: {delay: 1s}
      update_config: {max_failure_ratio: 0.3}
      rollback_config: {parallelism: 0}
  once: {image: busybox, command: "true", restart: "no"}
  job: {image: busybox, command: "true", deploy: {mode: replicated-job}}
  global: {image: busybox, command: sleep 999, restart: always, deploy: {mode: global}}
volumes: {data: {}, other: {driver: local}}
networks: {n: {internal: true}}
secrets: {s: {file: compose.yaml}}
configs: {c: {file: compose.yaml}}
