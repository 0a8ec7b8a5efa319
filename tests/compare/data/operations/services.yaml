ServiceList:
  swarm: shared
  setup: &services
    # The two streams are read independently, so only a pause makes the last line certain.
    - 'POST /services/create {"Name":"web","Labels":{"team":"blue"},"TaskTemplate":{"ContainerSpec":{"Image":"base","Args":["sh","-c","echo out; echo error >&2; sleep 0.2; echo end=; exec sleep 1000"],"Env":["COLOUR=red"]},"LogDriver":{"Name":"json-file","Options":{"env":"COLOUR"}}}}'
    - tasks web
    - probe ${/containers/json#/0/Id}
    - 'POST /services/create {"Name":"webs","TaskTemplate":{"ContainerSpec":{"Image":"base","Args":["sleep","1000"]}},"Mode":{"Global":{}}}'
    - tasks webs
  usual: {filters.id: ["${/services/web#/ID}"], filters.label: [team, team=red], filters.mode: [global, replicated], filters.name: [we, webs]}
ServiceInspect: {swarm: shared, setup: *services, targets: [web, webs, we]}
ServiceLogs: &logs
  swarm: shared
  setup: *services
  targets: [web]
  query: {stdout: true}
  may_not_end: true
  usual: {since: [1, 4000000000], tail: ["1", "0", all]}
TaskLogs: {<<: *logs, targets: ["${/containers/json#/1/Labels/com.docker.swarm.task.id}"]}
TaskInspect: {swarm: shared, setup: *services, targets: ["${/containers/json#/1/Labels/com.docker.swarm.task.id}"]}
TaskList:
  swarm: shared
  setup: *services
  usual:
    filters.desired-state: [running, shutdown, accepted]
    filters.id: ["${/containers/json#/1/Labels/com.docker.swarm.task.id}"]
    filters.label: [team, team=red]
    filters.name: [web, web.1]
    filters.node: [machine]
    filters.service: [web, [web, webs]]
ServiceDelete:
  swarm: shared
  setup: &idle ['POST /services/create {"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"base"}},"Mode":{"Replicated":{"Replicas":0}}}']
  targets: [web]
ServiceUpdate:
  swarm: shared
  setup: *idle
  targets: [web]
  query: {version: "${/services/web#/Version/Index}"}
  body: {Name: web, Labels: {team: blue}, TaskTemplate: {ContainerSpec: {Image: base}}, Mode: {Replicated: {Replicas: 0}}}
  then: [GET /services/web]
  usual: {version: [1], rollback: [none, previous], Name: [other], Labels: [{}, {tier: front}]}
  skip:
    TaskTemplate: &same ServiceCreate tries the same fields
    Mode: *same
    UpdateConfig: *same
    RollbackConfig: *same
    Networks: *same
    EndpointSpec: *same
ServiceCreate:
  swarm: shared
  body: {Name: web, TaskTemplate: {ContainerSpec: {Image: base, Args: [sh, /probe.sh]}}, Mode: {Replicated: {Replicas: 0}}}
  then: [GET /services/web]
  effect: [tasks web, "probe ${/containers/json#/0/Id}"]
  usual:
    Name: [Web-1]
    Labels: [{team: blue}]
    TaskTemplate.ContainerSpec.Image: ["base:latest"]
    TaskTemplate.ContainerSpec.Labels: [{team: blue}]
    TaskTemplate.ContainerSpec.Command: [[env, E=1]]
    TaskTemplate.ContainerSpec.Args: [[sh, /probe.sh, two words]]
    TaskTemplate.ContainerSpec.Hostname: [web, "{{.Service.Name}}-{{.Task.Slot}}"]
    TaskTemplate.ContainerSpec.Env: [[A=b, "NODE={{.Node.Hostname}}", C]]
    TaskTemplate.ContainerSpec.Dir: [/mnt/new]
    TaskTemplate.ContainerSpec.User: ["1000:50"]
    TaskTemplate.ContainerSpec.Groups: [[daemon, "77"]]
    TaskTemplate.ContainerSpec.Privileges.Seccomp.Profile: [eyJkZWZhdWx0QWN0aW9uIjoiU0NNUF9BQ1RfQUxMT1cifQ==]
    TaskTemplate.ContainerSpec.Mounts[].Target: [/mnt/new]
    TaskTemplate.ContainerSpec.Mounts[].Source: ["v{{.Task.Slot}}"]
    TaskTemplate.ContainerSpec.Mounts[].Consistency: [cached]
    TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.Labels: [{team: blue}]
    TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.DriverConfig.Name: [local]
    TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.DriverConfig.Options: [{type: tmpfs, device: tmpfs}]
    TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.Subpath: [sub]
    TaskTemplate.ContainerSpec.Mounts[].ImageOptions.Subpath: [data]
    TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.SizeBytes: [1048576]
    TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.Mode: [448]
    TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions.Options: [[[exec]]]
    TaskTemplate.ContainerSpec.StopSignal: ["9"]
    TaskTemplate.ContainerSpec.StopGracePeriod: [3000000000]
    TaskTemplate.ContainerSpec.HealthCheck.Test: [[NONE]]
    TaskTemplate.ContainerSpec.HealthCheck.Interval: [300000000]
    TaskTemplate.ContainerSpec.HealthCheck.Timeout: [2000000000]
    TaskTemplate.ContainerSpec.HealthCheck.Retries: [5]
    TaskTemplate.ContainerSpec.HealthCheck.StartPeriod: [1000000000]
    TaskTemplate.ContainerSpec.HealthCheck.StartInterval: [300000000]
    TaskTemplate.ContainerSpec.Hosts: [[10.77.0.9 db store]]
    TaskTemplate.ContainerSpec.DNSConfig.Nameservers: [[10.77.0.53]]
    TaskTemplate.ContainerSpec.DNSConfig.Search: [[example.test]]
    TaskTemplate.ContainerSpec.DNSConfig.Options: [["ndots:2"]]
    TaskTemplate.ContainerSpec.Secrets[].File.Name: [below/key, /config]
    TaskTemplate.ContainerSpec.Secrets[].File.UID: ["12"]
    TaskTemplate.ContainerSpec.Secrets[].File.GID: ["34"]
    TaskTemplate.ContainerSpec.Secrets[].File.Mode: [256]
    TaskTemplate.ContainerSpec.Secrets[].SecretID: [nosuch]
    TaskTemplate.ContainerSpec.Secrets[].SecretName: [nosuch]
    TaskTemplate.ContainerSpec.OomScoreAdj: [500]
    TaskTemplate.ContainerSpec.Configs[].File.Name: [mnt/key]
    TaskTemplate.ContainerSpec.Configs[].File.UID: ["12"]
    TaskTemplate.ContainerSpec.Configs[].File.GID: ["34"]
    TaskTemplate.ContainerSpec.Configs[].File.Mode: [256]
    TaskTemplate.ContainerSpec.Configs[].ConfigID: [nosuch]
    TaskTemplate.ContainerSpec.Configs[].ConfigName: [nosuch]
    TaskTemplate.ContainerSpec.Sysctls: [{net.core.somaxconn: "512"}]
    TaskTemplate.ContainerSpec.CapabilityAdd: [[CAP_NET_ADMIN]]
    TaskTemplate.ContainerSpec.CapabilityDrop: [[ALL]]
    TaskTemplate.ContainerSpec.Ulimits[].Name: [core]
    TaskTemplate.ContainerSpec.Ulimits[].Soft: [300]
    TaskTemplate.ContainerSpec.Ulimits[].Hard: [3000]
    TaskTemplate.Resources.Limits.NanoCPUs: [500000000]
    TaskTemplate.Resources.Limits.MemoryBytes: [67108864]
    TaskTemplate.Resources.Limits.Pids: [50]
    TaskTemplate.Resources.Reservations.NanoCPUs: [500000000, 999000000000]
    TaskTemplate.Resources.Reservations.MemoryBytes: [67108864]
    TaskTemplate.Resources.Reservations.GenericResources[].NamedResourceSpec.Kind: [gpu]
    TaskTemplate.Resources.Reservations.GenericResources[].NamedResourceSpec.Value: [first]
    TaskTemplate.Resources.Reservations.GenericResources[].DiscreteResourceSpec.Kind: [disk]
    TaskTemplate.Resources.Reservations.GenericResources[].DiscreteResourceSpec.Value: [2]
    TaskTemplate.RestartPolicy.Delay: [1000000000]
    TaskTemplate.RestartPolicy.MaxAttempts: [3]
    TaskTemplate.RestartPolicy.Window: [1000000000]
    TaskTemplate.Placement.Constraints: [[node.role==manager], ["node.labels.team == blue"], [node.hostname!=machine]]
    TaskTemplate.Placement.Preferences[].Spread.SpreadDescriptor: [node.labels.zone]
    TaskTemplate.Placement.MaxReplicas: [1]
    TaskTemplate.Placement.Platforms[].Architecture: [s390x]
    TaskTemplate.Placement.Platforms[].OS: [linux, windows]
    TaskTemplate.ForceUpdate: [1]
    TaskTemplate.Runtime: [container]
    TaskTemplate.Networks[].Target: [bridge, ingress]
    TaskTemplate.Networks[].Aliases: [[www]]
    TaskTemplate.Networks[].DriverOpts: [{com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.log_martians=1}]
    TaskTemplate.LogDriver.Name: [local]
    TaskTemplate.LogDriver.Options: [{max-size: 1m}]
    Mode.Replicated.Replicas: [1]
    Mode.ReplicatedJob.MaxConcurrent: [2]
    Mode.ReplicatedJob.TotalCompletions: [1]
    UpdateConfig.Parallelism: [2]
    UpdateConfig.Delay: [1000000000]
    UpdateConfig.Monitor: [1000000000]
    UpdateConfig.MaxFailureRatio: [0.5]
    RollbackConfig.Parallelism: [2]
    RollbackConfig.Delay: [1000000000]
    RollbackConfig.Monitor: [1000000000]
    RollbackConfig.MaxFailureRatio: [0.5]
    Networks[].Target: [bridge]
    Networks[].Aliases: [[www]]
    Networks[].DriverOpts: [{a: b}]
    EndpointSpec.Ports[].Name: [http]
    EndpointSpec.Ports[].TargetPort: [81]
    EndpointSpec.Ports[].PublishedPort: [8081]
  invalid:
    Name: [a.b]
    TaskTemplate.Resources.Limits.MemoryBytes: [1024]
    UpdateConfig.MaxFailureRatio: [2]
    EndpointSpec.Ports[].TargetPort: [70000]
  context:
    TaskTemplate.ContainerSpec.Privileges.Seccomp.Profile:
      body: {TaskTemplate: {ContainerSpec: {Privileges: {Seccomp: {Mode: custom}}}}}
    TaskTemplate.ContainerSpec.Mounts[]:
      body: {TaskTemplate: {ContainerSpec: {Mounts: [{Type: volume, Source: v1, Target: /data}]}}}
    TaskTemplate.ContainerSpec.Mounts[].BindOptions:
      body: {TaskTemplate: {ContainerSpec: {Mounts: [{Type: bind, Source: /var/lib/scratch/directory, Target: /mnt, ReadOnly: true}]}}}
    TaskTemplate.ContainerSpec.Mounts[].VolumeOptions.Subpath:
      setup: ['create other {"HostConfig":{"Binds":["v1:/data"]}}']
      body: {TaskTemplate: {ContainerSpec: {Mounts: [{Type: volume, Source: v1, Target: /mnt}]}}}
    TaskTemplate.ContainerSpec.Mounts[].ImageOptions:
      body: {TaskTemplate: {ContainerSpec: {Mounts: [{Type: image, Source: base, Target: /media}]}}}
    TaskTemplate.ContainerSpec.Mounts[].TmpfsOptions:
      body: {TaskTemplate: {ContainerSpec: {Mounts: [{Type: tmpfs, Target: /mnt}]}}}
    TaskTemplate.ContainerSpec.HealthCheck:
      body: {TaskTemplate: {ContainerSpec: {HealthCheck: {Test: [CMD, "true"], Interval: 200000000, StartPeriod: 9000000000, StartInterval: 200000000}}}}
    TaskTemplate.ContainerSpec.Secrets:
      setup: ['POST /secrets/create {"Name":"key","Data":"eA=="}']
      body: {TaskTemplate: {ContainerSpec: {Secrets: [{SecretID: "${/secrets/key#/ID}", SecretName: key, File: {Name: key, UID: "0", GID: "0", Mode: 292}}]}}}
    TaskTemplate.ContainerSpec.Configs:
      setup: ['POST /configs/create {"Name":"key","Data":"eA=="}']
      body: {TaskTemplate: {ContainerSpec: {Configs: [{ConfigID: "${/configs/key#/ID}", ConfigName: key, File: {Name: /config, UID: "0", GID: "0", Mode: 292}}]}}}
    TaskTemplate.ContainerSpec.Ulimits:
      body: {TaskTemplate: {ContainerSpec: {Ulimits: [{Name: nofile, Soft: 100, Hard: 1000}]}}}
    TaskTemplate.Resources.Reservations.GenericResources[].Discrete:
      body: {TaskTemplate: {Resources: {Reservations: {GenericResources: [{DiscreteResourceSpec: {Kind: gpu, Value: 1}}]}}}}
    TaskTemplate.Networks:
      setup: &overlay ['POST /networks/create {"Name":"n1","Driver":"overlay"}']
      body: {TaskTemplate: {Networks: [{Target: n1}]}}
    Networks: {setup: *overlay, body: {Networks: [{Target: n1}]}}
    Mode.Global: &no_mode {body: {Mode: {Replicated: null}}}
    Mode.ReplicatedJob: *no_mode
    EndpointSpec.Ports:
      body:
        TaskTemplate: {ContainerSpec: {HealthCheck: {Test: [CMD, "true"], Interval: 200000000}}}
        EndpointSpec: {Ports: [{TargetPort: 80, PublishedPort: 8080, PublishMode: host}]}
  skip:
    TaskTemplate.PluginSpec: &missing skep does not have it
    TaskTemplate.NetworkAttachmentSpec: the field belongs to responses
    TaskTemplate.ContainerSpec.Privileges.CredentialSpec: &windows it is for Windows
    TaskTemplate.ContainerSpec.Configs[].Runtime: *windows
    TaskTemplate.ContainerSpec.Privileges.SELinuxContext: *missing
    Mode.Global: its only value is the zero value
