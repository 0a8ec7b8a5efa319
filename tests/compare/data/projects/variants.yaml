# The ways in which the generated projects use the keys of the Compose specification.

base:
  services:
    app: {image: app, environment: {ROLE: app, ROUND: '${ROUND}'}, deploy: {update_config: {monitor: 100ms}}}
    peer: {image: app, environment: {ROLE: peer}, deploy: {update_config: {monitor: 100ms}}}

files:
  .env: ['600', "PLAIN=one\nQUOTED=\"two words\" # note\nSINGLE='pa$word'\nNESTED=${PLAIN}-x\nEMPTY=\nPLACE=./placed\n"]
  quoted.env: ['644', "A=\"two words\"\nB=5432 # port\nC=x \nexport D=x\nE='$x'\nF=${PLAIN}\nG=a#b\nH: colon\nFROM_SHELL\nREPLACED=file\n"]
  windows.env: ['644', "\uFEFFI=first\r\nJ=\"second\"\r\n"]
  raw.env: ['644', "K=\"quoted\" # kept\nL=$x\n"]
  labels.txt: ['644', "from=file\n"]
  common.yaml: ['644', 'services: {common: {environment: {EXTENDED: "1"}, volumes: ["./app.conf:/mnt/extended:ro"]}}']
  app.conf: ['644', "setting {{ .Name }} ${X}\n"]
  writable.conf: ['664', "setting\n"]
  private.key: ['600', "key\n"]
  password.txt: ['644', "secret\n"]
  run.sh: ['755', "#!/bin/sh\n"]
  empty.json: ['600', '']
  conf.d/one.conf: ['644', "one\n"]
  conf.d/.hidden: ['640', "hidden\n"]
  conf.d/sub/hook.sh: ['755', "#!/bin/sh\n"]
  init/schema.sql: ['644', "select 1;\n"]
  uploads/.gitkeep: ['644', '']

names: [app, peer, my_app.test, my-host, linked, alias.test, behind, extra, 192.168.77.5]
ports: [8080, 8081, 8082, 8083]

variants:
  # The process
  command_list: {app: {command: [a b, '', '$$HOME', '{{ .Name }}']}}
  command_text: {app: {command: 'a "b c" d\ e ${PLAIN}'}}
  command_empty: {app: {command: []}}
  entrypoint: {app: {entrypoint: sh /serve.sh own}}
  entrypoint_empty: {app: {entrypoint: [], command: sh /serve.sh alone}}
  entrypoint_blank: {app: {entrypoint: '', command: sh /serve.sh alone}}
  user: {app: {user: '1000:100'}}
  user_name: {app: {user: nobody}}
  group_add: {app: {group_add: ['44', '109']}}
  working_dir: {app: {working_dir: /srv/new}}
  init: {app: {init: true}}
  tty: {app: {tty: true}}
  stdin_open: {app: {stdin_open: true}}
  stop: {app: {stop_signal: SIGINT, stop_grace_period: 1s}}
  restart: {app: {restart: unless-stopped}}
  restart_on_failure: {app: {restart: 'on-failure:3'}}
  healthcheck: {app: {healthcheck: {test: 'wget -qO- app:8000', interval: 1s, retries: 30}}}
  healthcheck_off: {app: {healthcheck: {disable: true}}, excludes: [healthcheck]}
  depends_on: {app: {depends_on: [peer]}}
  depends_on_healthy:
    app: {depends_on: {peer: {condition: service_healthy, restart: true}}}
    top: {services: {peer: {healthcheck: {test: [CMD, 'true'], interval: 1s}}}}
  profiles: {top: {services: {behind: {image: app, profiles: [debug], environment: {ROLE: peer}}}}}
  extends: {app: {extends: {file: common.yaml, service: common}}}
  description: {app: {labels: {a: '{{ b }}'}, label_file: labels.txt, annotations: {c: d}, attach: true}}
  image: {app: {pull_policy: missing, platform: linux, scale: 1, logging: {driver: json-file, options: {max-size: 1m}}}}

  # Values
  environment: {app: {environment: {NUMBER: 1.5, BLANK: '', REPLACED: own, BRACES: 'Hello {{ .Name }}', DOLLAR: '$$x'}}}
  environment_inherited: {app: {environment: {FROM_SHELL: null, PLAIN: null, NOWHERE: null}}}
  interpolation: {app: {environment: {ALL: '$QUOTED/$SINGLE/$NESTED/${EMPTY:-a}/${EMPTY-b}/${PLAIN:+c}/${NO:-${PLAIN}}'}}}
  env_file: {app: {env_file: [quoted.env, .env]}}
  env_file_windows: {app: {env_file: [windows.env]}}
  env_file_long: {app: {env_file: [{path: raw.env, format: raw}, {path: missing.env, required: false}]}}

  # Limits and privileges
  mem_limit: {app: {mem_limit: 256m, mem_reservation: 16m}, excludes: [deploy]}
  memswap_limit: {app: {mem_limit: 256m, memswap_limit: 300m, mem_swappiness: 10}, excludes: [deploy]}
  cpus: {app: {cpus: 1.5}, excludes: [deploy, cpu_quota]}
  cpu_quota: {app: {cpu_quota: 150000, cpu_period: 100000}, excludes: [deploy]}
  cpu_shares: {app: {cpu_shares: 512, cpuset: '0-1'}}
  pids_limit: {app: {pids_limit: 200}, excludes: [deploy]}
  resources: {app: {deploy: {resources: {limits: {cpus: '1.5', memory: 128M, pids: 300}, reservations: {memory: 16M}}}}}
  oom_score_adj: {app: {oom_score_adj: 200}}
  ulimits: {app: {ulimits: {nofile: {soft: 1000, hard: 2000}, core: 0}}}
  shm_size: {app: {shm_size: 128mb}}
  sysctls: {app: {sysctls: [net.core.somaxconn=777]}}
  cap_add: {app: {cap_add: [NET_ADMIN]}}
  cap_drop: {app: {cap_drop: [ALL]}}
  security_opt: {app: {security_opt: ['no-new-privileges:true']}}
  read_only: {app: {read_only: true}}

  # Names and ports
  container_name: {app: {container_name: my_app.test}}
  hostname: {app: {hostname: my-host}}
  domainname: {app: {domainname: example.test}}
  links: {app: {links: ['peer:linked']}}
  extra_hosts: {app: {extra_hosts: ['extra=127.0.0.1']}}
  host_gateway: {app: {extra_hosts: ['host.docker.internal:host-gateway']}}
  dns: {app: {dns: 127.0.0.2, dns_search: example.test, dns_opt: ['timeout:1']}}
  network_aliases: {app: {networks: {default: {aliases: [alias.test]}}}}
  network_bridge:
    app: {networks: {back.end: {aliases: [behind]}}}
    top: {networks: {back.end: {driver: bridge}}, services: {peer: {networks: {back.end: {}}}}}
  network_apart: {app: {networks: [own]}, top: {networks: {own: {}}}, excludes: [links]}
  network_address:
    app: {networks: {fixed: {ipv4_address: 192.168.77.5}}}
    top: {networks: {fixed: {ipam: {config: [{subnet: 192.168.77.0/24}]}}}, services: {peer: {networks: {fixed: {}}}}}
  network_none: {app: {network_mode: none}, excludes: [networks, ports, links, healthcheck]}
  expose: {app: {expose: ['8000']}}
  port: {app: {ports: ['8080:8000']}}
  port_loopback: {app: {ports: ['127.0.0.1:8081:8000']}}
  port_any_address: {app: {ports: ['0.0.0.0:8082:8000/tcp']}}
  port_long: {app: {ports: [{name: web, target: 8000, published: '8083', host_ip: 127.0.0.1, app_protocol: http}]}}

  # Files and data
  file: {app: {volumes: ['./app.conf:/mnt/app.conf:ro', './run.sh:/mnt/run.sh:ro,z']}}
  file_private: {app: {volumes: [{type: bind, source: ./private.key, target: /mnt/private.key, read_only: true}]}}
  file_writable: {app: {volumes: ['./writable.conf:/mnt/writable.conf']}}
  file_empty: {app: {volumes: ['./empty.json:/mnt/empty.json']}}
  directory: {app: {volumes: ['./conf.d:/mnt/conf.d:ro']}}
  directory_writable: {app: {volumes: ['./init/:/mnt/init']}}
  directory_placeholder: {app: {volumes: ['./uploads:/mnt/uploads']}}
  data_directory: {app: {volumes: ['./data:/mnt/data', '${PLACE}:/mnt/placed']}}
  data_over_image: {app: {volumes: ['./hidden:/mnt/hidden']}}
  data_shared: {app: {volumes: ['./media:/mnt/media']}, top: {services: {peer: {volumes: ['./media:/mnt/media:ro']}}}}
  data_nested: {app: {volumes: ['./outer/inner:/mnt/inner']}, top: {services: {peer: {volumes: ['./outer:/mnt/outer']}}}}
  volume_anonymous: {app: {volumes: [/mnt/anonymous]}}
  volume_filled: {app: {volumes: ['filled:/mnt/filled']}, top: {volumes: {filled: {}}}}
  volume_shared:
    app: {volumes: ['both:/mnt/both']}
    top: {volumes: {both: {}}, services: {peer: {volumes: ['both:/mnt/both']}}}
  volumes_from:
    app: {volumes_from: [peer]}
    top: {volumes: {lent: {}}, services: {peer: {volumes: ['lent:/mnt/lent']}}}
  tmpfs: {app: {tmpfs: ['/mnt/tmp:size=1m,exec,mode=770,uid=1000', /mnt/plain]}}
  tmpfs_long: {app: {volumes: [{type: tmpfs, target: /mnt/long, tmpfs: {size: 2m}}]}}
  secret_file: {app: {secrets: [password]}, top: {secrets: {password: {file: password.txt}}}}
  secret_variable:
    app: {secrets: [{source: token, target: /mnt/token, uid: '1000', mode: 256}]}
    top: {secrets: {token: {environment: PLAIN}}}
    # Compose 2.40 gives the file to the container's user, whatever `uid` says.
    excludes: [read_only, user]
  config_file: {app: {configs: [{source: script, target: /mnt/script}]}, top: {configs: {script: {file: run.sh}}}}
  config_content: {app: {configs: [config]}, top: {configs: {config: {content: 'a=${PLAIN}'}}}, excludes: [read_only]}
