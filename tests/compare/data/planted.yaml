# Invented regressions. A unit test requires that intended.yaml explains none of them.

- {topic: ContainerCreate HostConfig.Memory zero at 1.51, operation: ContainerCreate, docker: {status: 201}, skep: {status: 400}}
- {topic: ContainerCreate Cmd absent at 1.51, operation: ContainerCreate, docker: {status: 201}, skep: {status: 400}}
- {topic: ServiceCreate Mode.Replicated.Replicas zero at 1.51, operation: ServiceCreate, docker: {status: 201}, skep: {status: 400}}
- {topic: ContainerStop t zero at 1.51, operation: ContainerStop, docker: {status: 204}, skep: {status: 400}}
- {topic: ContainerCreate HostConfig.CapDrop invalid 1 at 1.51, operation: ContainerCreate, docker: {status: 400}, skep: {status: 201}}
- {topic: ContainerCreate HostConfig.SecurityOpt invalid 1 at 1.51, operation: ContainerCreate, docker: {status: 500}, skep: {status: 201}}
- {topic: ContainerPrune filters.until invalid 1 at 1.51, operation: ContainerPrune, docker: {status: 400}, skep: {status: 200}}
- {topic: NetworkConnect plain at 1.51, operation: NetworkConnect, docker: {status: 200}, skep: {status: 404}}
- {topic: ContainerUpdate Memory usual 1 at 1.51, operation: ContainerUpdate, docker: {status: 200}, skep: {status: 500}}
- topic: ContainerCreate HostConfig.Mounts[].ReadOnly usual true at 1.51
  operation: probe
  docker: {mounts: ['/data ext4 ro,relatime  master']}
  skep: {mounts: ['/data ext4 rw,relatime  -']}
- topic: ContainerCreate HostConfig.Binds usual 1 at 1.51
  operation: probe
  docker: {mounts: ['/data ext4 rw,relatime  master']}
  skep: {mounts: []}
- topic: ContainerCreate plain at 1.51
  operation: probe
  docker: {mounts: ['/sys/fs/cgroup cgroup2 ro,nosuid,nodev,noexec,relatime  -']}
  skep: {mounts: ['/sys/fs/cgroup cgroup2 rw,nosuid,nodev,noexec,relatime  -']}
- topic: ServiceCreate EndpointSpec.Ports[].PublishMode absent at 1.51
  operation: probe
  docker: {routes: [default via 172.18.0.1 dev eth1]}
  skep: {routes: []}
- topic: scenario endpoint_of_a_service
  operation: ServiceInspect
  docker: {body: {Endpoint: {Ports: [{TargetPort: 80}]}}}
  skep: {body: {Endpoint: {}}}
- {topic: scenario events_of_a_swarm, operation: await, docker: {reached: true}, skep: {reached: false}}
- {topic: NetworkInspect plain at 1.51, operation: NetworkInspect, docker: {body: {Driver: bridge}}, skep: {body: {Driver: overlay}}}
- {topic: VolumeInspect plain at 1.51, operation: VolumeInspect, docker: {body: {Driver: local}}, skep: {body: {Driver: sshfs}}}
- {topic: SystemVersion plain at 1.51, operation: SystemVersion, docker: {body: {ApiVersion: '1.51'}}, skep: {body: {}}}
- topic: ImageGet plain at 1.51
  operation: ImageGet
  docker: {body: {files: {'blobs/sha256/<id>': 'Regular 644 0:0'}}}
  skep: {body: {files: {}}}
- {topic: ImageCreate plain at 1.51, operation: events, docker: {kinds: {image pull: {Action: pull}}}, skep: {kinds: {}}}
