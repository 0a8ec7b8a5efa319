ImageList:
  setup: &images
    - 'POST /build?t=app:1&t=app:2 @files {"Dockerfile":"FROM base\nLABEL team=blue\nEXPOSE 80\nVOLUME /data\nUSER daemon"}'
    - 'POST /build @files {"Dockerfile":"FROM base\nLABEL team=red"}'
    - POST /images/create?fromImage=localhost:5000/remote&tag=1
    - 'create c1 {"Image":"app:1"}'
  usual:
    filters.before: ["app:1"]
    filters.since: [base]
    filters.dangling: ["true", "false"]
    filters.label: [team, team=blue]
    filters.reference: [app, "app:1", "a*:*", "localhost:5000/*", [app, base], "*/remote"]
    filters.until: [1h, "4000000000"]
ImageInspect: {setup: *images, targets: ["app:1", base, "localhost:5000/remote:1", UPPER]}
ImageHistory:
  setup: *images
  targets: ["app:1", base]
  usual: {platform: &platforms ['{"os":"linux","architecture":"s390x"}']}
ImageGet: {targets: [base], usual: {platform: *platforms}}
ImageGetAll:
  setup: [POST /images/base/tag?repo=app]
  query: {names: [base]}
  usual: {names: [[base, app]], platform: *platforms}
ImageLoad:
  setup: ['POST /images/create?fromSrc=-&repo=app @files {"file":"text"}', GET /images/app/get]
  body: "@previous"
  usual: {platform: *platforms}
ImageBuild:
  query: {t: app}
  body: '@files {"Dockerfile":"FROM base AS first\nARG A=b\nENV A=$A\nFROM first\nLABEL stage=second","Other":"FROM base\nUSER daemon"}'
  then: [GET /images/app/json]
  usual:
    dockerfile: [Other]
    t: [[app, "other:1"]]
    extrahosts: ["db:10.77.0.9"]
    cachefrom: ['["base"]']
    pull: ["1"]
    memory: [67108864]
    memswap: [-1]
    cpushares: [512]
    cpusetcpus: ["0"]
    cpuperiod: [50000]
    cpuquota: [50000]
    buildargs: ['{"A":"c","UNUSED":"x"}']
    shmsize: [1048576]
    labels: ['{"team":"blue"}']
    networkmode: [none]
    platform: [linux]
    target: [first]
    outputs: ["[]"]
  context:
    extrahosts: {body: '@files {"Dockerfile":"FROM base\nRUN echo output $(grep -w db /etc/hosts)"}'}
    networkmode: {body: '@files {"Dockerfile":"FROM base\nRUN echo output $(ip route | wc -l)"}'}
    shmsize: {body: '@files {"Dockerfile":"FROM base\nRUN echo output $(df /dev/shm)"}'}
    mem: &limits {body: '@files {"Dockerfile":"FROM base\nRUN cd /sys/fs/cgroup; echo output memory $(cat memory/memory.limit_in_bytes memory.max 2>/dev/null)\nRUN cd /sys/fs/cgroup; echo output shares $(cat cpu/cpu.shares 2>/dev/null)\nRUN cd /sys/fs/cgroup; echo output $(cat cpu/cpu.cfs_*d_us cpu/cpu.cfs_quota_us cpu.max cpuset/cpuset.cpus 2>/dev/null)"}'}
    cpu: *limits
    pull: {body: '@files {"Dockerfile":"FROM localhost:5000/remote:1\nUSER daemon"}'}
  skip: {remote: it would contact a server, version=2: BuildKit needs a session}
BuildPrune:
  usual:
    keep-storage: [1000]
    reserved-space: [1000]
    max-used-space: [1000]
    min-free-space: [1000]
    filters.until: [1h]
    filters.id: [abc]
    filters.parent: [abc]
    filters.type: [exec.cachemount]
    filters.description: [abc]
    filters.inuse: ["true"]
    filters.shared: ["true"]
    filters.private: ["true"]
ImageCreate:
  query: {fromSrc: "-", repo: app}
  body: '@files {"file":"text"}'
  then: [GET /images/json]
  effect: [GET /images/app/json]
  usual:
    fromImage: ["localhost:5000/remote:1", "localhost:5000/remote", "localhost:5000/remote:nosuch", "localhost:5000/nosuch:1"]
    fromSrc: ["http://localhost:5000/nosuch"]
    repo: ["app:1"]
    tag: ["1"]
    message: [two words]
    changes: [[ENV A=b, EXPOSE 80, 'ENTRYPOINT ["sh"]', LABEL team=blue], [RUN true]]
    platform: [linux/s390x]
ImagePush:
  setup: ["POST /images/base/tag?repo=localhost:5000/pushed&tag=1"]
  targets: ["localhost:5000/pushed"]
  query: {tag: "1"}
  usual: {tag: [nosuch], platform: *platforms}
ImageTag:
  setup: &small ['POST /images/create?fromSrc=-&repo=app&changes=LABEL%20team=blue @files {"file":"text"}']
  targets: [app]
  query: {repo: other}
  then: [GET /images/json]
  usual: {repo: ["other:1", "localhost:5000/a/b", app, sha256], tag: ["1"]}
ImageDelete:
  setup:
    - 'POST /build?t=app @files {"Dockerfile":"FROM base\nLABEL a=b\nLABEL c=d"}'
  targets: [app, "${/images/app/json#/Id}", "${/images/app/json#/Parent}"]
  then: ["GET /images/json?all=1"]
  usual: {platforms: [*platforms]}
ImagePrune:
  setup:
    - 'POST /images/create?fromSrc=-&changes=LABEL%20team=red @files {"file":"other"}'
    - 'POST /images/create?fromSrc=-&repo=app&changes=LABEL%20team=blue @files {"file":"text"}'
    - create c1
  then: [GET /images/json]
  usual: {filters.dangling: ["false", "true"], filters.until: [1h, "4000000000"], filters.label: [team=blue, team]}
ImageSearch: {skip: {all: it would contact a server}}
ImageCommit:
  setup: ['create c1 {"Env":["A=b"],"Labels":{"team":"blue"},"ExposedPorts":{"80/tcp":{}},"Volumes":{"/mnt":{}}}']
  query: {container: c1, repo: app}
  body: {}
  then: [GET /images/app/json]
  usual:
    container: [nosuch]
    repo: ["app:latest"]
    tag: [latest]
    comment: [two words]
    author: [two words]
    changes: [ENV C=d, CMD echo]
    Hostname: [web]
    Domainname: [example.test]
    User: [daemon]
    ExposedPorts: [{81/tcp: {}}]
    Env: [[C=d]]
    Cmd: [[sh]]
    Healthcheck.Test: [[CMD, "true"]]
    Healthcheck.Interval: [60000000000]
    Healthcheck.Timeout: [2000000000]
    Healthcheck.Retries: [5]
    Healthcheck.StartPeriod: [1000000000]
    Healthcheck.StartInterval: [1000000000]
    Image: [other]
    Volumes: [{/data: {}}]
    WorkingDir: [/data]
    Entrypoint: [[env]]
    MacAddress: ["02:aa:00:00:00:01"]
    OnBuild: [[RUN true]]
    Labels: [{tier: front}]
    StopSignal: [SIGINT]
    StopTimeout: [3]
    Shell: [[sh, -ec]]
DistributionInspect: {targets: ["localhost:5000/remote:1", "localhost:5000/remote:nosuch"]}
