# The differences from Docker that are intended. Each reason is quoted from docs/api.md.
#
# `at`, `topic`, `docker` and `skep` are regular expressions for the whole of the texts in the report. The first entry
# that matches counts.

- reason: A client's mistake gets a status below 500, and a missing feature 501.
  differences:
    - {at: '.* status', docker: '500', skep: '40[0-9]|501'}
    - {at: 'ImagePush status', docker: '200', skep: '404'}
- reason: A start that fails for a missing network or a used address has the status 500
  differences:
    - {at: 'ContainerStart status', docker: '40[34]', skep: '500'}
- reason: the status may differ if the request has several faults, or a malformed name or filter.
  differences:
    - {at: '.* status', docker: '40[034]|409|50[13]', skep: '40[034]|50[013]', topic: '.* (invalid|zero|absent)\b.*'}
    - {at: 'ContainerCreate status', docker: '404', skep: '400', topic: '.*Mounts\[\]\.Type usual "image".*'}
    - {at: 'NetworkCreate status', docker: '403', skep: '400|501|503'}
    - {at: 'NetworkConnect status', docker: '409', skep: '403', topic: 'scenario attachable_overlay'}
    - {at: 'SwarmJoin status', docker: '503', skep: '400'}
    - {at: 'ImageList body\.message', topic: '.* zero\b.*'}
    - {at: 'ContainerCreate (status|body\.message)', docker: '409|contains "is already in use"', skep: '400|does not', topic: 'seed .*VolumesFrom.*'}
    - {at: 'Network(Connect|Disconnect) body\.message', docker: 'contains "No such container"', topic: 'seed .*'}
    - {at: 'SwarmInspect status', topic: 'SwarmInit Spec\.CAConfig\.ExternalCAs.*'}
- reason: Values that cannot work are refused at once.
  differences:
    - {at: '.* status', docker: '.*start fails', skep: '40[0-9]|501'}
    - {at: '.* status', docker: '20[014]', skep: '40[04]', topic: '.* (invalid|zero)\b.*'}
    - {at: '(ContainerAttach|ContainerCreate|ImageGetAll|ImageTag|ServiceCreate|SwarmUpdate) status', docker: '20[01]', skep: '400', topic: '.* absent\b.*'}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '.*(NamedResourceSpec|Seccomp\.Mode usual "custom").*'}
    - {at: 'ContainerCreate status', docker: '201', skep: '400', topic: '.*(DeviceRequests\[\].*|PathOnHost usual "/var/lib/scratch/nosuch") at 1\.(24|41|44)'}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '.*(Isolation usual "(hyperv|process)"|Type usual "tmpfs") at 1\.(24|41|44)'}
    - {at: 'ContainerUpdate status', docker: '200', skep: '400', topic: '.* Memory(Reservation|Swap) .*'}
    - {at: 'ContainerResize status', docker: '200', skep: '400', topic: '.* h .*70000.*'}
    - {at: 'NetworkConnect status', docker: '200', skep: '404'}
    - {at: 'ServiceUpdate status', docker: '200', skep: '400', topic: '.*previous-spec.*'}
    - {at: 'SystemEvents status', docker: '200', skep: '400', topic: '.* filters unknown.*'}
    - {at: 'events .*', topic: 'ContainerAttach detachKeys invalid.*'}
- reason: Values that do no harm are accepted, also some that Docker refuses
  differences:
    - {at: '.* status', docker: '400|500', skep: '20[014]', topic: '.* (invalid|zero|absent)\b.*'}
    - {at: 'ContainerCreate status', docker: '400|500', skep: '201', topic: '.*(Sysctls usual|two_networks_of_an_old_client).*'}
    - {at: 'ContainerCreate status', docker: '400', skep: '201', topic: 'pair network mode: container, exposed'}
    - {at: 'ContainerPrune status', docker: '400', skep: '200', topic: '.*filters\.until.*'}
    - {at: 'ContainerStats status', docker: '400', skep: '200', topic: '.* stream .*'}
    - {at: 'SystemEvents status', docker: '400', skep: '200', topic: '.* until .*'}
    - {at: 'ConfigList status', docker: '400', skep: '200', topic: '.*filters\.names.*'}
    - {at: 'ServiceCreate status', docker: '400', skep: '201', topic: '.*(ConfigName|SecretName|ImageOptions|Type usual "image").*'}
    - {at: 'ImageBuild .*', topic: '.* extrahosts zero.*', ends_case: true}
- reason: An option that is newer than the requested version of the API takes effect
  differences:
    - {at: '\w+Inspect body\..*(Annotations|CapabilityAdd|CapabilityDrop|Configs|GwPriority|Init|Isolation|MaxReplicas|NoNewPrivileges|OomScoreAdj|Order|Pids|Platforms|Privileges.*|StartInterval|Sysctls|Ulimits)', docker: 'absent|0', topic: '.* at 1\.(24|41|44)'}
    - {at: 'Image(History|Get|GetAll|Push|Load) status', docker: '200', skep: '40[04]', topic: '.* platform .* at 1\.(24|41|44)'}
    - {at: 'ContainerCreate status', docker: '201', skep: '404', topic: '.* platform usual .* at 1\.24'}
    - {at: 'ContainerCreate status', docker: '400', skep: '201', topic: '.*(ReadOnlyForceRecursive|Subpath) usual .* at 1\.(24|41|44)'}
    - {at: 'ContainerInspect body\.HostConfig\.(AutoRemove|PidsLimit)', topic: '.* (HostConfig\.AutoRemove|PidsLimit) .* at 1\.24'}
    - {at: 'ContainerInspect body\.HostConfig\.ConsoleSize\[\]|ExecStart body\.lines\[\]', topic: '.*ConsoleSize usual .* at 1\.(24|41)'}
    - {at: 'ContainerInspect body.*Networks\.n1\.MacAddress', docker: '""', topic: '.*MacAddress usual .* at 1\.(24|41)'}
    - {at: 'ContainerStats body\.pre.*', topic: '.* at 1\.24'}
    - {at: 'ContainerWait (body|open|type)', topic: '.* condition usual .* at 1\.24'}
    - {at: 'events kinds\.container kill\.Actor\.Attributes\.signal', topic: '.* signal usual .* at 1\.(24|41)'}
    - {at: 'ImageBuild status', docker: '200', skep: '501', topic: '.* outputs .* at 1\.24'}
    - {at: 'ImageDelete status', docker: '200', skep: '404', topic: '.* platforms .* at 1\.(24|41|44)'}
    - {at: 'ImageList body\[\]\.SharedSize', docker: '-1', topic: '.* shared-size .* at 1\.(24|41)'}
    - {at: 'NetworkInspect body\.(EnableIPv4|IPAM\.Config\[\])', topic: '.* EnableIPv4 zero at 1\.(24|41|44)'}
    - {at: 'VolumePrune status', docker: '400', skep: '200', topic: '.* filters\.all .* at 1\.(24|41)'}
    - {at: '(Config|Secret)Create status', docker: '400', skep: '201', topic: '.* Templating\..* at 1\.24'}
    - {at: 'ServiceCreate status', docker: '201', skep: '501', topic: '.*Configs\[\]\.Runtime .* at 1\.24'}
    - {at: 'ServiceInspect body\.(JobStatus|Spec\.Mode\..*)', topic: '.* Mode\.(Global|Replicated)Job.* at 1\.24'}
    - {at: 'ServiceInspect body\..*(TmpfsOptions\.Options|NoNewPrivileges)', docker: 'absent|false', topic: '.* at 1\.(24|41|44)'}
    - {at: 'ServiceList body\[\]\.ServiceStatus', docker: absent, topic: '.* status .* at 1\.24'}
    - {at: 'SwarmInspect body\.(DataPathPort|DefaultAddrPool\[\]|SubnetSize)', topic: 'SwarmInit (DataPathPort|DefaultAddrPool|SubnetSize) .* at 1\.24'}
    - {at: 'SystemDataUsage body\.\w+', skep: 'null|0', topic: '.* type usual .* at 1\.(24|41)'}
    - {at: 'ImageBuild body\.aux', docker: absent, topic: '.* at 1\.24'}
- reason: A container starts with some settings for which Docker's runtime or log driver fails, and the reverse holds for a device outside `/dev`.
  differences:
    - {at: 'ContainerStart status', docker: '500', skep: '204', topic: '.*(LogConfig\.Type|Propagation usual "r?slave").*'}
    - {at: 'ContainerStart status', docker: '204', skep: '500', topic: '.*(PathInContainer|MemorySwap invalid).*'}
    - {at: 'probe status', docker: '"the container has no log"', topic: '.*LogConfig\.Type.*'}
    - {at: 'tasks tasks', docker: '"fail"', topic: '.*(sctp|r?slave"|Hosts invalid|Type (absent|zero)|OomScoreAdj invalid|Hard invalid).*', ends_case: true}
    - {at: 'tasks status', docker: '"the tasks: not within.*', topic: '.*Groups invalid .*', ends_case: true}
    - {at: 'tasks tasks', docker: '"pending"', topic: '.*DiscreteResourceSpec\.Value.*', ends_case: true}
- reason: Errors of `attach` are JSON.
  differences:
    - {at: 'ContainerAttach (type|body\.message|body\.text)', topic: '.*(nosuch|invalid).*'}
- reason: A command that `exec` cannot start has the runtime's message and the exit code 126 or 127, and emits `exec_die`.
  differences:
    - {at: 'ExecStart body\.stdout', docker: '"(OCI runtime|exec command).*'}
    - {at: 'ExecInspect body\.ExitCode', docker: '12[78]', skep: '126'}
    - {at: 'events kinds\.container exec_die', docker: absent, skep: '.*"exitCode":"12[67]".*'}

- reason: These are refused with 501
  differences:
    - {at: '.* status', skep: '501', topic: '.*(BlkioWeightDevice|LinkLocalIPs|\.Cgroup |CpuCount|CpuPercent|IOMaximum|fromSrc|squash|ClusterVolumeSpec|"cluster"|"npipe"|PluginSpec|NetworkAttachmentSpec|Templating|Tick |TaskDefaults|CreateMountpoint|scope_swarm).*'}
    - {at: '(ImageCreate|VolumeCreate) body\.message', topic: '.*(fromSrc|ClusterVolumeSpec).*'}
- reason: These are accepted and have no effect
  differences:
    - {at: '\w+Inspect body\.(Host)?Config\.(KernelMemoryTCP|ArgsEscaped|ContainerIDFile|Mounts\[\]\.Consistency)'}

- reason: An empty value may be `null`, `[]`, `{}` or left out.
  differences:
    - {at: '\w+ body\W.*', docker: &empty 'null|\[\]|\{\}|absent', skep: *empty}
- reason: Settings are returned in their effective form
  differences:
    - {at: 'ContainerInspect body\.HostConfig\.(Devices\[\]\..*|BlkioWeight|PidsLimit|Isolation)', docker: '""|0|"default"'}
    - {at: 'Container(Inspect|List) body.*(Binds|Mounts|Mode)', topic: '.*(CreateMountpoint|Source (absent|zero)).*'}
    - {at: 'Container(Inspect|List) body.*Mounts\[\]\.Propagation', topic: '.*ImageOptions.*'}
    - {at: '\w+Inspect body.*Mounts\[\]\.(BindOptions.*|VolumeOptions|Type)', topic: '.*(Recursive|DriverConfig\.\w+ zero|Type (absent|zero)).*'}
    - {at: 'ContainerInspect body\.Config\.(MacAddress|Image)', docker: '"<chosen mac>"|"base:latest"'}
    - {at: 'ExecInspect body\.DetachKeys'}
    - {at: 'ContainerInspect body.*Networks\.bridge\.DriverOpts', skep: 'null', topic: '.*Sysctls usual .*eth0.* at 1\.(24|41|44)'}
    - {at: 'ContainerInspect body\.HostConfig\.Mounts\[\]\.BindOptions.*', docker: 'true|\{"ReadOnlyNonRecursive":true\}', topic: '.* at 1\.(24|41)'}
    - {at: 'NetworkInspect body\.IPAM\.Config\[\]', docker: '.*fd77.*', topic: '.*Subnet usual.*'}
    - {at: 'events kinds\.network create (template|n1)\.Actor\.Attributes\.type', docker: '"null"'}
    - {at: 'ServiceInspect body\.Spec\.TaskTemplate\.ContainerSpec\.Privileges.*', skep: 'absent|""'}
    - {at: 'ServiceInspect body\..*(Config\.Monitor|EndpointSpec|Window|DiscreteResourceSpec\.Value|JobIteration\.Index)', docker: absent}
    - {at: 'SwarmInspect body\.(Spec\..*|SubnetSize|DefaultAddrPool)', docker: 'absent|0|null'}
    - {at: '(Config|Secret)List body\[\]\.Spec\.Templating', topic: '.*Templating\.Options.*'}
    - {at: 'TaskList body\[\]\.NetworksAttachments\[\]\.Network\.Spec\.IPAMOptions'}
- reason: Fields of other API versions stay in the responses
  differences:
    - {at: 'ImageInspect body\.(Container)?Config.*', docker: absent}
    - {at: 'ImageInspect body\.ContainerConfig.*'}
    - {at: 'ImageInspect body\.Config\..*', docker: '""|false', topic: 'ImageCommit .* at 1\.(24|41|44)'}
    - {at: 'SystemDataUsage body\.BuilderSize'}
    - {at: 'ImageList body\[\]\.Containers', docker: '-1'}
    - {at: 'SystemInfo body\.BridgeNf.*'}
    - {at: 'ContainerList body\.lines\[\]\.HostConfig\.Annotations', docker: absent, topic: '.* at 1\.(24|41|44)'}
    - {at: 'ContainerStats type', docker: '""', topic: '.* at 1\.24'}
    - {at: 'Service\w+ body(\[\])?\.Skep'}
- reason: Fields that describe the engine itself, its storage and its paths have skep's values.
  differences:
    - {at: '\w+Inspect body\.(Container|Driver|GraphDriver\..*|DockerVersion|Metadata\.LastTagTime)'}
    - {at: 'ContainerInspect body\.(\w+Path|NetworkSettings\.Sandbox\w+)', docker: '""|"/var/run/docker/.*|"<id>"'}
    - {at: 'Container(Inspect|List) body.*Mounts\[\]\.Source', docker: '""|"<data root>.*'}
    - {at: 'Volume\w+ body.*Mountpoint', skep: '"/run/skep/.*'}
    - {at: 'SystemVersion body\..*'}
    - {at: 'SystemInfo body\.(Containerd.*|Driver.*|FirewallBackend.*|ID|Init.*|KernelMemoryTCP|LiveRestoreEnabled|NEventsListener|NFd|NGoroutines|Plugins.*|Run[ct].*|ServerVersion)'}
    - {at: 'SystemInfo body\.(KernelMemory|SecurityOptions\[\])', topic: '.* at 1\.(24|41)'}
    - {at: 'Node\w+ body(\[\])?\.Description\.Engine\.(EngineVersion|Plugins\[\])'}
    - {at: '.*vxlanid_list'}
- reason: Warnings are skep's own.
  differences:
    - {at: '(Container|Service)(Create|Update) body\.Warnings(\[\])?'}
- reason: Statistics have more counters, and lack the tables that only old I/O schedulers fill.
  differences:
    - {at: 'ContainerStats body\..*', docker: 'absent|"0001-.*'}
- reason: Streams of `attach` and `exec` without a terminal always have the content type of multiplexed streams.
  differences:
    - {at: '(ContainerAttach|ExecStart) type', skep: '.*multiplexed-stream"'}

- reason: A container has its networks' ids from its creation, and its addresses and DNS names only while it runs. Lists show the same details as `inspect`.
  differences:
    - {at: '.*Networks\.\w+\.NetworkID', docker: '""'}
    - {at: 'ContainerList body\.lines\[\]', docker: absent, topic: '.*filters\.network usual "\$.*'}
    - {at: 'ContainerInspect body.*\.DNSNames', skep: 'null'}
    - {at: 'ContainerList body.*Networks\.\w+\.(Aliases|DNSNames|DriverOpts|Links)', docker: 'null'}
    - {at: 'ContainerList body.*Networks\.\w+\.(EndpointID|Gateway|IPAddress|IPPrefixLen|MacAddress)', skep: '""|0', topic: 'scenario port_in_use|seed .*'}
    - {at: 'ContainerList body\.lines\[\]\.Ports\[\]', docker: absent, topic: 'scenario published_port_on_an_internal_network|seed .*'}
- reason: A list shows a container as stopped as soon as `kill` or `stop` has returned. Docker may also send `die` later.
  differences:
    - {at: 'events kinds\.container die', docker: absent, topic: 'Container(Attach|Wait) .*'}
    - {at: 'events lifecycles\.c1', docker: '"create start "', skep: '"create start die "', topic: 'Container(Attach|Wait) .*'}
    - {at: 'ContainerList body\.lines\[\]\.State', docker: '"running"', skep: '"exited"', topic: 'seed .*', ends_case: true}
- reason: An `exec` without streams runs in the background, as in Docker, so either engine may finish it first.
  differences:
    - {at: 'ExecInspect body\.(ExitCode|Running)', docker: &exec_state 'null|0|true|false', skep: *exec_state, topic: &no_streams 'ContainerExec AttachStdout (absent|zero) .*'}
    - {at: 'events kinds\.container exec_die', docker: &exec_end 'absent|.*"exitCode":"0".*', skep: *exec_end, topic: *no_streams}
- reason: A network counts as in use while a stopped container is connected to it, so `prune` keeps it.
  differences:
    - {at: 'NetworkPrune body\.NetworksDeleted.*', skep: 'absent|null', ends_case: true}
    - {at: 'NetworkList body(\[\])?', topic: '.*dangling.*'}
- reason: The network `none` has no endpoints and no events. `NetworkDisabled` works like it
  differences:
    - {at: '.*Networks\.none\.EndpointID'}
    - {at: 'events kinds\.network (dis)?connect none'}
    - {at: 'probe .*|.*Networks\.bridge', docker: absent, topic: '.* NetworkDisabled usual.*'}
- reason: An internal network or an overlay names its gateway, although no default route leads there.
  differences:
    - {at: '.*Networks\.n1\.Gateway', docker: '""', topic: '.*(Internal|internal|overlay|of_a_task).*'}
- reason: A port in `PortBindings` is published even if it is not exposed or its list is empty.
  differences:
    - {at: 'Container(Inspect|List) body.*Ports.*', docker: 'absent|null', topic: '.*PortBindings usual.*'}
- reason: Changing `Memory` alone keeps the proportion of swap
  differences:
    - {at: 'ContainerUpdate status|ContainerInspect body\.HostConfig\.MemorySwap', topic: 'ContainerUpdate Memory usual.*'}
- reason: Volumes do not receive later mounts from the host. `/sys/fs/cgroup`, secrets and configs are mounted with stricter flags, the mode of a tmpfs is honoured, and the init process needs no mount.
  differences:
    - {at: 'probe mounts\[\]', docker: '".* master"|"/sys/fs/cgroup .*|"/sbin/docker-init .*'}
    - {at: 'probe mounts\[\]', skep: '"/(data|mnt)\S* \w+ r[ow],relatime \S* -"|"/sys/fs/cgroup .*|".*noswap -"|"/data overlay ro,.*'}
    - {at: 'probe mounts\[\]', topic: 'ServiceCreate .*ReadOnlyNonRecursive usual.*'}
    - {at: 'probe files\[\]', topic: '.*Tmpfs usual.*mode=.*'}
- reason: '`top` draws no tree.'
  differences:
    - {at: 'ContainerTop body\.Processes\[\]', topic: '.*--forest.*'}

- reason: An archive of `save` has no entries for directories. One of `export` has only the files that the container has.
  differences:
    - {at: 'ImageGet(All)? body\.files\.(oci-layout|blobs/.*)'}
    - {at: 'ContainerExport (type|body\.files\.(dev/.*|etc/(hostname|hosts|resolv\.conf)|proc/|sys/))'}
- reason: A step of a build has a low share of the CPU and a memory limit, unless the request sets them
  differences:
    - {at: 'ImageBuild body\.lines\[\]', docker: '"output (shares 1024|memory 9223372036854771712|memory max)"', skep: absent}
    - {at: 'ImageBuild body\.lines\[\]', docker: absent, skep: '"output (shares 64|memory \d{9,13})"'}
- reason: Stages are built side by side, so later ones have output even if an earlier one fails.
  differences:
    - {at: 'ImageBuild body\.(aux|lines\[\])', docker: absent, skep: '\{"ID":.*|"Step 3/3 .*', topic: 'scenario unused_stage_that_fails'}
- reason: A step or a commit that changes no file still adds a layer.
  differences:
    - {at: 'ImageInspect body\.RootFS\.Layers\[\]', docker: absent}
    - {at: 'Image(Delete|Prune) body(\.ImagesDeleted)?\[\]', docker: absent, skep: '\{"Deleted".*'}
- reason: A pull or a push of all tags reports each tag by name.
  differences:
    - {at: 'ImageCreate body\.lines\[\]|events kinds\.image pu(ll|sh)\.(Actor\.ID|id)', topic: '.*(fromImage usual "localhost:5000/remote"|tag (absent|zero)).*'}
- reason: '`load` with a `platform` loads the whole archive, and fails if no image has that platform.'
  differences:
    - {at: 'ImageLoad body\.failed', topic: '.*s390x.*', ends_case: true}
- reason: '`prune` removes volumes and names of images in another order'
  differences:
    - {at: 'events kinds\.volume destroy\.Actor\.ID', topic: 'seed \d+'}
    - {at: 'ImagePrune body\.ImagesDeleted\[\]\.Untagged', ends_case: true}
    - {at: 'events kinds\.image (untag|delete)\.Actor\.Attributes\..*', topic: 'seed \d+'}
- reason: A container can be committed after its image was removed by force.
  differences:
    - {at: 'ImageCommit status', docker: '404', skep: '201', topic: 'seed .*', ends_case: true}

- reason: The swarm acts shortly after its response, as in Docker, so a service's `Endpoint` and the swarm's events may come later. Internal steps have no events.
  differences:
    - {at: 'Service(Inspect|List) body(\[\])?\.Endpoint\..*', topic: '(seed|ServiceCreate|ServiceUpdate) .*'}
    - {at: 'events kinds\.(node|service|secret|config) .*'}
    - {at: 'events kinds\.network (update|remove) .*'}
    # Local events are compared only if there is no event of a service.
    - {at: 'events (kinds\.(container|volume) .*|lifecycles\.other)', docker: absent, topic: 'ServiceCreate .*VolumeOptions\.Subpath .*'}
    - {at: 'events kinds\.network (create|destroy) (bridge|host|ingress|docker_gwbridge|o[12])'}
    - {at: 'events kinds\.network destroy n1', topic: 'ServiceCreate .*'}
- reason: A task reaches its host and the outside through `docker_gwbridge`, which also has IPv6. It has no interface on the ingress network
  differences:
    - {at: 'probe (addresses|hosts|links|resolv|routes)\[\]', topic: 'ServiceCreate EndpointSpec\.Ports.*'}
    - {at: 'probe (addresses|hosts)\[\]', docker: absent, topic: 'ServiceCreate .*(Networks\[\]|Hosts usual).*'}
    - {at: 'events kinds\.network connect docker_gwbridge'}
- reason: A task's `NetworkMode` names one of its networks.
  differences:
    - {at: 'ContainerInspect body\.HostConfig\.NetworkMode', topic: 'scenario container_of_a_task'}
- reason: The data of a secret or a config can be updated.
  differences:
    - {at: '(Config|Secret)Update status', docker: '400', skep: '200', topic: '.* Data usual.*'}
- reason: A secret or a config without a mode is readable, and one without an owner belongs to root.
  differences:
    - {at: 'probe files\[\]', topic: '.*File\.Mode (absent|zero).*'}
    - {at: 'tasks tasks', docker: '"fail"', topic: '.*File\.[UG]ID (absent|zero).*', ends_case: true}

- reason: Failed requests, the steps of a build and the mounts for a copy have no events.
  differences:
    - {at: 'events kinds\.(network disconnect \w+|volume (un)?mount)', skep: absent, topic: 'scenario (port_in_use|empty_command)|pair links: to another network.*|seed \d+|.*Subpath invalid .*'}
    - {at: 'events kinds\.container exec_die', topic: 'ExecStart Detach .*'}
    - {at: 'events (kinds\.(volume create|network (dis)?connect \w+))', topic: 'ContainerCreate .*(invalid|LogConfig\.Type|shared"|StorageOpt|"image"|Soft (absent|zero)).*'}
    - {at: 'events kinds\.(image pull|volume destroy)', skep: absent, topic: 'Image.*|pair mounts: image with .*'}
- reason: A container is connected to its networks before its command is looked up.
  differences:
    - {at: 'events kinds\.network connect bridge', docker: absent, skep: '\{"Action":"connect".*', topic: 'scenario empty_command'}
- reason: Events may have more attributes, such as the path of a copy.
  differences:
    - {at: 'events kinds\.(container (archive-path|extract-to-dir)|image create)\.Actor\.Attributes\..*', docker: absent}
- reason: A filter with an empty value matches only events of its kind.
  differences:
    - {at: 'SystemEvents (type|body.*)', topic: 'SystemEvents filters\.\w+ zero.*'}
