ContainerList:
  setup:
    - 'POST /networks/create {"Name":"n1"}'
    - 'run done {"Cmd":["sh","-c","echo x >/file; exit 3"],"Labels":{"team":"red"}}'
    - POST /containers/done/wait
    - POST /commit?container=done&repo=child
    - 'run web {"Labels":{"team":"blue","tier":"front"},"ExposedPorts":{"80/tcp":{},"53/udp":{}},"HostConfig":{"PortBindings":{"80/tcp":[{"HostPort":"8080"}]},"Binds":["v1:/data"],"Annotations":{"a":"b"}}}'
    - 'run well {"Image":"child","Cmd":["sleep","1000"],"Healthcheck":{"Test":["CMD","true"],"Interval":200000000},"HostConfig":{"NetworkMode":"n1"}}'
    - 'await /containers/well/json#/State/Health/Status "healthy"'
    - run paused
    - POST /containers/paused/pause
    - 'create new {"ExposedPorts":{"81/tcp":{}},"HostConfig":{"NetworkMode":"n1","Binds":["/var/lib/scratch/directory:/mnt"]}}'
  usual:
    limit: [2, -1]
    filters.ancestor: [base, child, "${/images/base/json#/Id}"]
    filters.before: [well]
    filters.since: [done]
    filters.expose: ["80", 50-90/udp, "81"]
    filters.publish: ["8080", "80", 8000-9000/tcp]
    filters.exited: ["3", "0"]
    filters.health: [healthy, none, [starting, unhealthy]]
    filters.id: ["${/containers/web/json#/Id}", "${/containers/web/json#/Config/Hostname}"]
    filters.isolation: [default, hyperv]
    filters.is-task: ["true", "false"]
    filters.label: [team, team=red, [team, tier=front], team=]
    filters.name: [we, ^/web$, ^web$, [done, paused], e.l]
    filters.network: [n1, bridge, "${/networks/n1#/Id}"]
    filters.status: [exited, [created, paused], running]
    filters.volume: [v1, /data, /var/lib/scratch/directory, /mnt]
  context:
    filters.e: {query: {all: true}}
    filters.label: {query: {all: true}}
    filters.n: {query: {all: true}}
    filters.volume: {query: {all: true}}
ContainerInspect:
  setup: &states
    - 'run up {"Cmd":["sh","-c","echo out; echo error >&2; echo more; touch /new /data/sub/file; rm /bin/yes; exec sleep 1000"]}'
    - 'await /containers/up/top?ps_args=-opid,comm#/Processes/0/1 "sleep"'
    - create new
    - 'run done {"Cmd":["echo","last"],"Tty":true}'
    - POST /containers/done/wait
  targets: [up, new, done, "${/containers/up/json#/Config/Hostname}"]
ContainerTop:
  setup: *states
  targets: [up, new, done]
  query: {ps_args: "-o pid,user,args"}
  usual: {ps_args: [aux, aux --sort=pid, -o comm, -ef --forest]}
ContainerLogs:
  setup: *states
  targets: [done, up, new]
  query: {stdout: true}
  usual: {since: [1, 4000000000], until: [1, 4000000000], tail: ["1", "0", all, "-1"]}
ContainerChanges: {setup: *states, targets: [up, new, done]}
ContainerExport: {setup: *states, targets: [up, new]}
ContainerStats:
  setup: *states
  targets: [up, new]
  query: {stream: false, one-shot: true}
  may_not_end: true
ContainerArchiveInfo:
  setup: *states
  targets: [up, new]
  query: {path: /data}
  usual: &paths {path: [/data/sub/file, /data/, /data/., data/sub, /bin/sh, /etc/hostname, /data/sub/file/]}
ContainerArchive: {setup: *states, targets: [up, new], query: {path: /data}, usual: *paths}
PutContainerArchive:
  setup: ['create c1 {"User":"daemon"}']
  targets: [c1]
  query: {path: /data}
  body: '@files {"new": "text"}'
  then: ["GET /containers/c1/archive?path=/data"]
  usual: {path: [data/sub/, /data/sub/file], noOverwriteDirNonDir: ["1"], copyUIDGID: ["1"]}
  context: {noOverwriteDirNonDir: {body: '@files {"sub": "text"}'}}
ContainerResize:
  setup: ['run c1 {"Tty":true,"HostConfig":{"NetworkMode":"none"}}']
  targets: [c1]
  query: {h: 30, w: 100}
  effect: [exec c1 stty -F /dev/console size]
  usual: {h: [50, 70000], w: [200]}
ContainerStart:
  setup: ['create c1 {"HostConfig":{"NetworkMode":"none"}}']
  targets: [c1]
  usual: {detachKeys: ["ctrl-a,x"]}
ContainerStop:
  setup: &running ['run c1 {"HostConfig":{"NetworkMode":"none"}}']
  targets: [c1]
  then: &inspect [GET /containers/c1/json]
  usual: {signal: [SIGINT], t: [1, -1]}
  context: {signal: {query: {t: 0}}}
ContainerRestart:
  setup: *running
  targets: [c1]
  then: *inspect
  usual: {signal: [SIGINT], t: [1]}
  context: {signal: {query: {t: 0}}}
ContainerKill: {setup: *running, targets: [c1], then: *inspect, usual: {signal: [SIGUSR1, kill, "9"]}, invalid: {signal: ["0", "99"]}}
ContainerPause: {setup: *running, targets: [c1], then: *inspect}
ContainerUnpause: {setup: *running, targets: [c1], then: *inspect}
ContainerRename: {setup: [create c1, create c2], targets: [c1], query: {name: c3}, then: ["GET /containers/json?all=1"], usual: {name: [/c3, c2, c1]}}
ContainerUpdate:
  setup: ['create c1 {"Cmd":["sh","/probe.sh"],"HostConfig":{"NetworkMode":"none","Memory":67108864,"PidsLimit":20,"CpuShares":100}}']
  targets: [c1]
  body: {}
  then: *inspect
  usual:
    CpuShares: [512]
    Memory: [100663296, 268435456]
    BlkioWeight: [300]
    CpuPeriod: [50000]
    CpuQuota: [50000, -1]
    CpusetCpus: ["0"]
    CpusetMems: ["0"]
    KernelMemoryTCP: [67108864]
    MemoryReservation: [33554432, 100663296]
    MemorySwap: [-1, 268435456, 33554432]
    MemorySwappiness: [10]
    NanoCpus: [500000000]
    PidsLimit: [50, -1]
    RestartPolicy.MaximumRetryCount: [3]
  context: {RestartPolicy.Max: {body: {RestartPolicy: {Name: on-failure}}}}
  skip:
    BlkioWeightDevice: &fixed an update does not change it
    BlkioDevice: *fixed
    CgroupParent: *fixed
    Device: *fixed
    Ulimits: *fixed
    CpuCount: *fixed
    CpuPercent: *fixed
    IOMaximum: *fixed
    CpuRealtime: it could affect the machine
ContainerAttach:
  setup: ['run c1 {"Cmd":["sh","-c","echo out; echo error >&2"],"HostConfig":{"NetworkMode":"none"}}', POST /containers/c1/wait]
  targets: [c1]
  query: {logs: true, stdout: true}
  may_not_end: true
  usual: {detachKeys: ["ctrl-a,x"]}
ContainerAttachWebsocket: {skip: {all: skep does not have it}}
ContainerWait:
  setup: ['run c1 {"Cmd":["sh","-c","exit 3"],"HostConfig":{"NetworkMode":"none"}}', POST /containers/c1/wait]
  targets: [c1]
  may_not_end: true
ContainerDelete:
  setup: ['create c1 {"Volumes":{"/data":{}},"HostConfig":{"Binds":["v1:/mnt"]}}']
  targets: [c1]
  then: [GET /volumes]
ContainerPrune:
  setup: ['create c1 {"Labels":{"team":"blue"}}', create c2]
  then: ["GET /containers/json?all=1"]
  usual: {filters.until: [1h, "4000000000", "2001-01-01", [1h, 2h]], filters.label: [team, team=red]}
ContainerExec:
  setup: ['run c1 {"Env":["A=b"],"WorkingDir":"/data","HostConfig":{"NetworkMode":"none"}}']
  targets: [c1]
  body: {Cmd: [sh, -c, "sh /probe.sh once | grep -E '^(user|status|limits|umask|input|oom|dir)'"], AttachStdout: true}
  then: ["GET /exec/${created}/json"]
  effect: ["POST /exec/${created}/start {}", "GET /exec/${created}/json"]
  usual:
    ConsoleSize: [[30, 100]]
    DetachKeys: ["ctrl-a,x"]
    Env: [[A=c, B]]
    Cmd: [[sh, -c, "echo out; echo error >&2; exit 3"]]
    User: [daemon, "1000:50"]
    WorkingDir: [/tmp, /nosuch]
  context:
    Attach: {body: {Cmd: [sh, -c, "echo out; echo error >&2"]}}
    ConsoleSize: {body: {Tty: true, Cmd: [stty, size]}}
    DetachKeys: {body: {Cmd: ["true"]}}
    Env: {body: {Cmd: [sh, -c, "env | sort"]}}
    Tty: {body: {Cmd: [sh, -c, "tty; echo $TERM"]}}
    User: {body: {Cmd: [sh, -c, "id; echo $HOME"]}}
    WorkingDir: {body: {Cmd: [pwd]}}
  skip: {Privileged: it could affect the machine}
ExecStart:
  setup: &exec
    - 'run c1 {"HostConfig":{"NetworkMode":"none"}}'
    - 'POST /containers/c1/exec {"Cmd":["stty","size"],"Tty":true,"AttachStdout":true,"ConsoleSize":[20,60]}'
  targets: ["${created}"]
  body: {Tty: true}
  effect: ["await /exec/${created}/json#/ExitCode 0"]
  usual: {ConsoleSize: [[30, 100]]}
ExecResize:
  setup:
    - 'run c1 {"HostConfig":{"NetworkMode":"none"}}'
    - 'POST /containers/c1/exec {"Cmd":["sleep","1000"],"Tty":true}'
    - 'POST /exec/${created}/start {"Detach":true,"Tty":true}'
  targets: ["${created}"]
  query: {h: 30, w: 100}
  effect: [exec c1 stty -F /dev/pts/0 size]
  usual: {h: [50], w: [200]}
ExecInspect: {setup: *exec, targets: ["${created}"]}
