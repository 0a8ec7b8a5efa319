ContainerCreate:
  query: {name: c1}
  body: {Image: base, Cmd: [sh, /probe.sh]}
  then: [GET /containers/c1/json]
  effect: [POST /containers/c1/start, probe c1, GET /containers/c1/json, GET /containers/json]
  usual:
    name: [/c1]
    platform: [linux, linux/s390x]
    Hostname: [web]
    Domainname: [example.test]
    User: [daemon, "1000", "1000:50", "daemon:nogroup"]
    ExposedPorts: [{80/tcp: {}, 53/udp: {}}, {"80": {}}]
    Env: [[A=b, C=, D, A=again], [PATH=/usr/bin:/bin, HOME=/mine, HOSTNAME=own]]
    Cmd: [[sh, /probe.sh, two words]]
    Healthcheck.Test: [[CMD-SHELL, exit 0], [NONE]]
    Healthcheck.Interval: [60000000000]
    Healthcheck.Timeout: [2000000000]
    Healthcheck.Retries: [5]
    Healthcheck.StartPeriod: [1000000000]
    Healthcheck.StartInterval: [60000000000]
    Image: ["base:latest", "${/images/base/json#/Id}"]
    Volumes: [{/data: {}, /mnt/new/: {}}]
    WorkingDir: [/mnt/new, /data//sub/../sub/]
    Entrypoint: [[env, E=1], [""]]
    MacAddress: ["02:aa:00:00:00:01"]
    OnBuild: [[RUN true]]
    Labels: [{team: blue, empty: ""}]
    StopSignal: [SIGINT, "3", term]
    StopTimeout: [3, -1]
    Shell: [[sh, -ec]]
    HostConfig.CpuShares: [512]
    HostConfig.Memory: [67108864]
    HostConfig.CgroupParent: [/parent]
    HostConfig.BlkioWeight: [300]
    HostConfig.CpuPeriod: [50000]
    HostConfig.CpuQuota: [50000, -1]
    HostConfig.CpusetCpus: ["0"]
    HostConfig.CpusetMems: ["0"]
    HostConfig.Devices[].PathOnHost: [/var/lib/scratch/nosuch]
    HostConfig.Devices[].PathInContainer: [/dev/other]
    HostConfig.Devices[].CgroupPermissions: [r]
    HostConfig.DeviceCgroupRules: [["c 1:3 rwm"]]
    HostConfig.DeviceRequests[].Driver: [cdi]
    HostConfig.DeviceRequests[].Count: [1]
    HostConfig.DeviceRequests[].DeviceIDs: [["0"]]
    HostConfig.DeviceRequests[].Capabilities: [[[gpu, compute]]]
    HostConfig.DeviceRequests[].Options: [{a: b}]
    HostConfig.KernelMemoryTCP: [67108864]
    HostConfig.MemoryReservation: [33554432]
    HostConfig.MemorySwap: [-1, 100663296]
    HostConfig.MemorySwappiness: [10, -1]
    HostConfig.NanoCpus: [500000000]
    HostConfig.PidsLimit: [50, -1]
    HostConfig.Ulimits[].Name: [core]
    HostConfig.Ulimits[].Soft: [300]
    HostConfig.Ulimits[].Hard: [3000]
    HostConfig.CpuCount: [1]
    HostConfig.CpuPercent: [50]
    HostConfig.IOMaximumIOps: [100]
    HostConfig.IOMaximumBandwidth: [1000000]
    HostConfig.Binds:
      - ["/var/lib/scratch/directory:/mnt"]
      - ["/var/lib/scratch/directory:/mnt:ro,z", "/var/lib/scratch/directory/file:/config"]
      - ["v1:/data", "v2:/data/sub:nocopy,ro"]
    HostConfig.ContainerIDFile: [/var/lib/scratch/id]
    HostConfig.LogConfig.Config: [{max-size: 1m, max-file: "2"}, {mode: non-blocking}]
    HostConfig.NetworkMode: [default, bridge, none, n1, "container:other"]
    HostConfig.PortBindings:
      - {80/tcp: [{HostPort: "8080"}]}
      - {80/tcp: [{}]}
      - {80/tcp: []}
      - {80/tcp: [{HostIp: 127.0.0.1, HostPort: 8080-8090}], 53/udp: [{HostPort: "5353"}]}
    HostConfig.RestartPolicy.MaximumRetryCount: [3]
    HostConfig.VolumeDriver: [local]
    HostConfig.VolumesFrom: [[other], ["other:ro"]]
    HostConfig.Mounts[].Target: [/mnt/new/]
    HostConfig.Mounts[].Source: [v2]
    HostConfig.Mounts[].Consistency: [cached]
    HostConfig.Mounts[].VolumeOptions.Labels: [{team: blue}]
    HostConfig.Mounts[].VolumeOptions.DriverConfig.Name: [local]
    HostConfig.Mounts[].VolumeOptions.DriverConfig.Options: [{type: tmpfs, device: tmpfs, o: size=1m}]
    HostConfig.Mounts[].VolumeOptions.Subpath: [sub]
    HostConfig.Mounts[].ImageOptions.Subpath: [data/sub]
    HostConfig.Mounts[].TmpfsOptions.SizeBytes: [1048576]
    HostConfig.Mounts[].TmpfsOptions.Mode: [448]
    HostConfig.Mounts[].TmpfsOptions.Options: [[[exec]]]
    HostConfig.ConsoleSize: [[30, 100]]
    HostConfig.Annotations: [{team: blue}]
    HostConfig.CapAdd: [[NET_ADMIN, cap_sys_ptrace]]
    HostConfig.CapDrop: [[ALL], [chown]]
    HostConfig.Dns: [[10.77.0.53]]
    HostConfig.DnsOptions: [["ndots:2"]]
    HostConfig.DnsSearch: [[example.test], [.]]
    HostConfig.ExtraHosts: [["db:10.77.0.9", "six:fd77::9", "gateway:host-gateway"]]
    HostConfig.GroupAdd: [[daemon, "77"]]
    HostConfig.IpcMode: [none, private, shareable, "container:other"]
    HostConfig.Cgroup: ["container:other"]
    HostConfig.Links: [["other:db"], [other]]
    HostConfig.OomScoreAdj: [500]
    HostConfig.PidMode: ["container:other"]
    HostConfig.SecurityOpt: [[no-new-privileges], ["no-new-privileges:true"], [seccomp=unconfined], [label=disable]]
    HostConfig.StorageOpt: [{size: 1G}]
    HostConfig.Tmpfs: [{/mnt: ""}, {/data: "ro,exec,size=1m,mode=700"}]
    HostConfig.ShmSize: [1048576]
    HostConfig.Sysctls: [{net.core.somaxconn: "512"}, {net.ipv4.conf.eth0.log_martians: "1"}]
    HostConfig.Runtime: [runc]
    HostConfig.MaskedPaths: [[/data]]
    HostConfig.ReadonlyPaths: [[/data]]
    NetworkingConfig.EndpointsConfig{}.IPAMConfig.IPv4Address: [10.77.0.9]
    NetworkingConfig.EndpointsConfig{}.IPAMConfig.IPv6Address: ["fd77::9"]
    NetworkingConfig.EndpointsConfig{}.IPAMConfig.LinkLocalIPs: [[169.254.7.7]]
    NetworkingConfig.EndpointsConfig{}.Links: [["other:db"]]
    NetworkingConfig.EndpointsConfig{}.MacAddress: ["02:aa:00:00:00:01"]
    NetworkingConfig.EndpointsConfig{}.Aliases: [[web, www]]
    NetworkingConfig.EndpointsConfig{}.DriverOpts:
      - {com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.log_martians=1}
      - {com.docker.network.endpoint.ifname: eth7}
    NetworkingConfig.EndpointsConfig{}.GwPriority: [10]
  invalid:
    Image: [nosuch]
    User: ["daemon:nosuch"]
    Env: [["=x"]]
    WorkingDir: [/probe.sh]
    Healthcheck.Interval: [5]
    HostConfig.Memory: [1024]
    HostConfig.CpusetCpus: ["999"]
    HostConfig.NanoCpus: [999000000000]
    HostConfig.MemoryReservation: [1024]
    HostConfig.OomScoreAdj: [5000]
    HostConfig.Binds: [["v1:/data", "v2:/data"], ["v1:relative"], ["v1:/"], ["v1:/data:nosuch"]]
    HostConfig.PortBindings: [{80/tcp: [{HostPort: "70000"}]}, {80/tcp: [{HostIp: 10.79.0.1}]}]
    HostConfig.Mounts[].VolumeOptions.Subpath: [../../etc, /sub]
    HostConfig.Sysctls: [{vm.swappiness: "1"}]
    NetworkingConfig.EndpointsConfig{}.IPAMConfig.IPv4Address: [10.78.0.9, 10.77.0.1]
  context:
    Healthcheck:
      body: {Healthcheck: {Test: [CMD, "true"], Interval: 50000000000, StartInterval: 50000000000}}
    HostConfig.Devices[]:
      body: {HostConfig: {Devices: [{PathOnHost: /var/lib/scratch/null, PathInContainer: /dev/extra, CgroupPermissions: rwm}]}}
    HostConfig.DeviceRequests: {body: {HostConfig: {DeviceRequests: [{Capabilities: [[gpu]]}]}}}
    HostConfig.MemorySwap: {body: {HostConfig: {Memory: 67108864}}}
    HostConfig.OomKillDisable: {body: {HostConfig: {Memory: 67108864}}}
    HostConfig.Ulimits: {body: {HostConfig: {Ulimits: [{Name: nofile, Soft: 100, Hard: 1000}]}}}
    HostConfig.RestartPolicy.Max: {body: {HostConfig: {RestartPolicy: {Name: on-failure}}}}
    HostConfig.ConsoleSize: {body: {Tty: true}}
    HostConfig.PublishAllPorts: {body: {ExposedPorts: {80/tcp: {}}}}
    HostConfig.PortBindings: {body: {ExposedPorts: {80/tcp: {}}}}
    HostConfig.VolumeDriver: {body: {Volumes: {/data: {}}}}
    HostConfig.VolumesFrom: {setup: ['create other {"HostConfig":{"Binds":["v1:/data"]}}']}
    HostConfig.NetworkMode: {setup: ['POST /networks/create {"Name":"n1"}', run other]}
    HostConfig.IpcMode: {setup: ['run other {"HostConfig":{"IpcMode":"shareable","NetworkMode":"none"}}']}
    HostConfig.PidMode: {setup: ['run other {"HostConfig":{"NetworkMode":"none"}}']}
    HostConfig.Links: {setup: ['run other {"Env":["A=b"],"ExposedPorts":{"80/tcp":{}}}']}
    HostConfig.Mounts[]: {body: {HostConfig: {Mounts: [{Type: volume, Source: v1, Target: /data}]}}}
    HostConfig.Mounts[].BindOptions:
      body: {HostConfig: {Mounts: [{Type: bind, Source: /var/lib/scratch/directory, Target: /mnt, ReadOnly: true}]}}
    HostConfig.Mounts[].VolumeOptions.Subpath:
      setup: ['create other {"HostConfig":{"Binds":["v1:/data"]}}']
      body: {HostConfig: {Mounts: [{Type: volume, Source: v1, Target: /mnt}]}}
    HostConfig.Mounts[].ImageOptions: {body: {HostConfig: {Mounts: [{Type: image, Source: base, Target: /media}]}}}
    HostConfig.Mounts[].TmpfsOptions: {body: {HostConfig: {Mounts: [{Type: tmpfs, Target: /mnt}]}}}
    NetworkingConfig:
      setup:
        - 'POST /networks/create {"Name":"n1","EnableIPv6":true,"IPAM":{"Config":[{"Subnet":"10.77.0.0/24"},{"Subnet":"fd77::/64"}]}}'
      body: {HostConfig: {NetworkMode: n1}, NetworkingConfig: {EndpointsConfig: {n1: {}}}}
  skip:
    HostConfig.Privileged: &machine it could affect the machine
    HostConfig.CgroupnsMode=host: *machine
    HostConfig.UTSMode: *machine
    HostConfig.UsernsMode: *machine
    HostConfig.BlkioWeightDevice: *machine
    HostConfig.BlkioDevice: *machine
    HostConfig.CpuRealtime: *machine
    HostConfig.LogConfig.Type=awslogs: &server it would contact a server
    HostConfig.LogConfig.Type=splunk: *server
    NetworkingConfig.EndpointsConfig{}.NetworkID: &output the field belongs to responses
    NetworkingConfig.EndpointsConfig{}.EndpointID: *output
    NetworkingConfig.EndpointsConfig{}.Gateway: *output
    NetworkingConfig.EndpointsConfig{}.IPAddress: *output
    NetworkingConfig.EndpointsConfig{}.IPPrefixLen: *output
    NetworkingConfig.EndpointsConfig{}.IPv6Gateway: *output
    NetworkingConfig.EndpointsConfig{}.GlobalIPv6: *output
    NetworkingConfig.EndpointsConfig{}.DNSNames: *output
