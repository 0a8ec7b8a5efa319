# A stack that needs no registry, proxy, cron container, volume tool or updater:
#
#   skep build -t site .
#   skep stack deploy -c compose.yaml everyday
services:
  site:
    image: site
    init: true
    ports: ["${HOST:-app.example.com}:8000/https"]
    deploy: {replicas: 3}
    x-skep: {follow-tag: 1m}

  notes:
    image: site
    init: true
    volumes: ["notes:/notes"]
    x-skep: {backup: "0 3 * * *", backup-to: /mnt/backups, backup-keep: 14}

  # Runs on the node that has the volume.
  report:
    image: site
    command: du -sh /notes
    volumes: ["notes:/notes:ro"]
    deploy: {mode: replicated-job}
    x-skep: {schedule: "30 6 * * mon", schedule-zone: Europe/Berlin}

  # Runs on the nodes that have "allow-services": ["/dev/fuse"].
  mounter:
    image: site
    init: true
    deploy: {mode: global}
    x-skep: {devices: [/dev/fuse], shm-size: 256m}

volumes:
  notes:
