# The differences from Docker that are intended. Each reason is quoted from docs/reference/api.md.
#
# `at`, `topic`, `docker` and `skep` are regular expressions for the whole of the texts in the report. The first entry
# that matches counts. Each names its operations and both values. A rule that explains nothing fails a full run, unless
# it `occurs` only `sometimes`, or `at_older_versions` that the run leaves out.

- reason: A client's mistake gets a status below 500, and a missing feature 501.
  differences:
    - {at: 'Container(Archive|ArchiveInfo|Create|Delete|Exec|List|Logs|Restart|Stop|Top) status', docker: '500', skep: '400'}
    - {at: '(PutContainerArchive|Image(Build|Create|GetAll|List|Prune)|NetworkList|PluginEnable|SystemEvents) status', docker: '500', skep: '400'}
    - {at: '(Swarm(Init|Join)|Service(Create|Logs|Update)|Task(List|Logs)|NodeList) status', docker: '500', skep: '400'}
    - {at: '(NetworkDisconnect|ImageGet(All)?|PluginEnable|Service(Create|Update)) status', docker: '500', skep: '404'}
    - {at: '(NetworkConnect|ContainerUnpause) status', docker: '500', skep: '409'}
    - {at: 'ContainerCreate status', docker: '500', skep: '501'}
    - {at: 'ImagePush status', docker: '200', skep: '404'}
- reason: A start that fails for a missing network or a used address has the status 500
  differences:
    - {at: 'ContainerStart status', docker: '40[34]', skep: '500'}
- reason: the status may differ if the request has several faults, or a malformed name or filter.
  differences:
    - {at: '(ContainerCreate|Image(Build|Commit|Create|List)|Network(Connect|Create)|VolumeCreate|Service(Create|Update)|TaskList) status', docker: '40[04]|50[13]', skep: '40[04]|501', topic: '.* (invalid|zero|absent)\b.*'}
    - {at: 'ContainerCreate status', docker: '404', skep: '400', topic: '.*Mounts\[\]\.Type usual "image".*'}
    - {at: 'NetworkCreate status', docker: '403', skep: '400|501|503'}
    - {at: 'NetworkConnect status', docker: '409', skep: '403', topic: 'scenario attachable_overlay'}
    - {at: 'SwarmJoin status', docker: '503', skep: '400'}
    - {at: 'ImageList body\.message', docker: 'contains "invalid reference format"', skep: 'does not', topic: '.* zero\b.*'}
    - {at: 'ContainerCreate (status|body\.message)', docker: '409|contains "is already in use"', skep: '400|does not', topic: 'seed .*VolumesFrom.*'}
    - {at: 'Network(Connect|Disconnect) body\.message', docker: 'contains "No such container"', skep: 'does not', topic: 'seed .*'}
    - {at: 'SwarmInspect status', docker: '200', skep: '503', topic: 'SwarmInit Spec\.CAConfig\.ExternalCAs.*'}
- reason: Values that cannot work are refused at once.
  differences:
    - {at: '(NetworkConnect|ContainerCreate|ServiceCreate) status', docker: '20[01], and the start fails', skep: '40[034]|501'}
    - {at: '(ContainerCreate|ContainerExec|ExecStart) status', docker: '20[01]', skep: '400', topic: '\w+ (\S+\.)?(ConsoleSize zero|(Test|CgroupPermissions|MemoryReservation|StopTimeout) invalid)\b.*'}
    - {at: 'Container(Attach|Start|Update) status', docker: '20[04]', skep: '400', topic: '\w+ (\S+\.)?(stdout (absent|zero)|(detachKeys|CpuShares|Init|MemoryReservation) invalid)\b.*'}
    - {at: 'ImageBuild status', docker: '200', skep: '400', topic: '\w+ (\S+\.)?((cpuperiod|cpuquota|cpushares|extrahosts|memory) invalid)\b.*'}
    - {at: 'ImageCommit status', docker: '201', skep: '400', topic: '\w+ (\S+\.)?((Healthcheck\.\w+|StopTimeout) invalid)\b.*'}
    - {at: 'Image(GetAll|Tag) status', docker: '200', skep: '400', topic: '\w+ (\S+\.)?((names|repo) (absent|zero))\b.*'}
    - {at: 'NetworkCreate status', docker: '201', skep: '400', topic: '\w+ (\S+\.)?(Scope invalid)\b.*'}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '\w+ (\S+\.)?((Protocol|PublishMode|RollbackConfig\.\w+|Test|Isolation|(AppArmor|Seccomp)\.Mode|StopGracePeriod|Pids|Value) invalid)\b.*'}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '\w+ (\S+\.)?((TargetPort|SpreadDescriptor|Kind) (absent|zero))\b.*'}
    # The only element of the list lacks a required field.
    - {at: 'ServiceUpdate status', docker: '200', skep: '400', topic: '\w+ (\S+\.)?((Ports|Mounts|Preferences|GenericResources)\[\]\S+ zero|registryAuthFrom invalid)\b.*'}
    - {at: '(Service|Task|Node)List status', docker: '200', skep: '40[04]', topic: '\w+ (\S+\.)?(mode invalid|(mode|desired-state|node|membership|role) zero)\b.*'}
    - {at: 'SwarmUpdate status', docker: '200', skep: '400', topic: '\w+ (\S+\.)?(URL (absent|zero|invalid)|\w+Tick invalid)\b.*'}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '.*(NamedResourceSpec|Seccomp\.Mode usual "custom").*'}
    - {at: 'ContainerCreate status', docker: '201', skep: '400', topic: '.*(DeviceRequests\[\].*|PathOnHost usual "/var/lib/scratch/nosuch") at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '.*(Isolation usual "(hyperv|process)"|Type usual "tmpfs") at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerCreate status', docker: '201', skep: '400', topic: '.*(BlkioDevice\w+\[\]\.(Path|Rate) zero|(PathOnHost|Ulimits\[\]\.(Hard|Name)|ContainerCreate Image) (absent|zero))\b.* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ServiceCreate status', docker: '201', skep: '400', topic: '.*Mounts\[\]\.Target (absent|zero) at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerUpdate status', docker: '200', skep: '400', topic: '.* Memory(Reservation|Swap) .*'}
    - {at: 'ContainerResize status', docker: '200', skep: '400', topic: '.* h .*70000.*'}
    - {at: 'NetworkConnect status', docker: '200', skep: '404', topic: 'NetworkConnect of nosuch.*|seed .*'}
    - {at: 'ServiceUpdate status', docker: '200', skep: '400', topic: '.*previous-spec.*'}
    - {at: 'SystemEvents status', docker: '200', skep: '400', topic: '.* filters unknown.*'}
- reason: Values that do no harm are accepted, also some that Docker refuses
  differences:
    - {at: 'ContainerCreate status', docker: '400|500', skep: '201', topic: '\w+ (\S+\.)?((WorkingDir|MemoryReservation|Subpath) invalid|Mounts\[\]\.Type (absent|zero))\b.*'}
    - {at: 'ContainerStart status', docker: '500', skep: '204', topic: '\w+ (\S+\.)?(CgroupPermissions (absent|zero)|(OomScoreAdj|Hard) invalid)\b.*'}
    - {at: 'BuildPrune status', docker: '400', skep: '200', topic: '\w+ (\S+\.)?((description|id|inuse|parent|private|shared|type|min-free-space) (invalid|zero))\b.*'}
    - {at: 'ImageCommit status', docker: '400', skep: '201', topic: '\w+ (\S+\.)?(Volumes invalid|changes zero)\b.*'}
    - {at: '(NetworkInspect|Service(Inspect|List)|SwarmUpdate) status', docker: '400', skep: '200', topic: '\w+ (\S+\.)?((verbose|insertDefaults|status|rotate\w+) invalid)\b.*'}
    - {at: '(Service|Task)Logs status', docker: '500', skep: '200', topic: '\w+ (\S+\.)?(tail invalid)\b.*'}
    - {at: '(SwarmInit|NodeUpdate) status', docker: '400', skep: '200', topic: '\w+ (\S+\.)?((ListenAddr|Availability) (absent|zero))\b.*'}
    - {at: 'SecretCreate status', docker: '400', skep: '201', topic: '\w+ (\S+\.)?(Driver\.\w+ zero)\b.*'}
    - {at: 'ContainerCreate status', docker: '400|500', skep: '201', topic: '.*(Sysctls usual|two_networks_of_an_old_client).*'}
    - {at: 'ContainerCreate status', docker: '400', skep: '201', topic: 'pair network mode: container, exposed'}
    - {at: 'ContainerPrune status', docker: '400', skep: '200', topic: '.*filters\.until usual.*'}
    - {at: 'ContainerStats status', docker: '400', skep: '200', topic: '.* stream .*'}
    - {at: 'SystemEvents status', docker: '400', skep: '200', topic: '.* until .*'}
    - {at: 'ConfigList status', docker: '400', skep: '200', topic: '.*filters\.names.*'}
    - {at: 'ServiceCreate status', docker: '400', skep: '201', topic: '.*(ConfigName|SecretName|ImageOptions|Type usual "image").*'}
    - {at: 'ImageBuild body\.aux', docker: absent, skep: '\{"ID":.*', topic: '.* extrahosts zero.*', ends_case: true}
- reason: An option that is newer than the requested version of the API takes effect
  differences:
    - {at: '(Container|Service)Inspect body\..*(Annotations|CapabilityAdd|CapabilityDrop|Configs|GwPriority|Init|Isolation|MaxReplicas|NoNewPrivileges|OomScoreAdj|Order|Pids|Platforms|Privileges.*|StartInterval|Sysctls|Ulimits)', docker: 'absent|0', skep: '".*"|\{.*|\[.*|-?\d+|true|false', topic: '.* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'Image(History|Get|GetAll|Push|Load) status', docker: '200', skep: '40[04]', topic: '.* platform .* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'BuildPrune status', docker: '200', skep: '400', topic: '.* (max-used|reserved)-space invalid .* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerCreate status', docker: '400', skep: '201', topic: '.*ImageOptions\.Subpath (absent|zero) at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerInspect body\.HostConfig\.Mounts\[\]\.BindOptions\.NonRecursive', docker: absent, skep: 'true', topic: '.*\.NonRecursive usual true at 1\.24', occurs: at_older_versions}
    - {at: 'ServiceUpdate status', docker: '200', skep: '400', topic: 'ServiceUpdate Mode\.(GlobalJob|ReplicatedJob\.\w+) zero at 1\.24', occurs: at_older_versions}
    - {at: 'ContainerCreate status', docker: '201', skep: '404', topic: '.* platform usual .* at 1\.24', occurs: at_older_versions}
    - {at: 'ContainerCreate status', docker: '400', skep: '201', topic: '.*(ReadOnlyForceRecursive|Subpath) usual .* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerInspect body\.HostConfig\.(AutoRemove|PidsLimit)', docker: 'false|null|\d+', skep: 'true|null|-?\d+', topic: '.* (HostConfig\.AutoRemove|PidsLimit) .* at 1\.24', occurs: at_older_versions}
    - {at: 'ContainerInspect body\.HostConfig\.ConsoleSize\[\]|ExecStart body\.lines\[\]', docker: 'absent|-?\d+|".*"', skep: 'absent|-?\d+|".*"', topic: '.*ConsoleSize usual .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'ContainerInspect body.*Networks\.n1\.MacAddress', docker: '""', skep: '"<chosen mac>"', topic: '.*MacAddress usual .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'ContainerStats body\.pre.*', docker: 'absent|".*"|\[.*', skep: 'absent|".*"|\[.*', topic: '.* at 1\.24', occurs: at_older_versions}
    - {at: 'ContainerWait (body|open|type)', docker: 'absent|true|\{.*|".*"', skep: 'absent|true|\{.*|".*"', topic: '.* condition usual .* at 1\.24', occurs: at_older_versions}
    - {at: 'events kinds\.container kill\.Actor\.Attributes\.signal', docker: '"\d+"', skep: '"\d+"', topic: '.* signal usual .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'ImageBuild status', docker: '200', skep: '501', topic: '.* outputs .* at 1\.24', occurs: at_older_versions}
    - {at: 'ImageDelete status', docker: '200', skep: '404', topic: '.* platforms .* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ImageList body\[\]\.SharedSize', docker: '-1', skep: '0|"<positive>"', topic: '.* shared-size .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'NetworkInspect body\.(EnableIPv4|IPAM\.Config\[\])', docker: 'true|\{.*', skep: 'false|absent', topic: '.* EnableIPv4 zero at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: '(SystemDataUsage|Container(Create|Restart|Stop|Wait)|Image(Build|Create|Delete|List)|ServiceCreate|SwarmInit) status', docker: '20[014]', skep: '40[04]', topic: '.* invalid .*at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'VolumePrune status', docker: '400', skep: '200', topic: '.* filters\.all .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: '(Config|Secret)Create status', docker: '400', skep: '201', topic: '.* Templating\..* at 1\.24', occurs: at_older_versions}
    - {at: 'ServiceCreate status', docker: '201', skep: '501', topic: '.*Configs\[\]\.Runtime .* at 1\.24', occurs: at_older_versions}
    - {at: 'ServiceInspect body\.(JobStatus|Spec\.Mode\..*)', docker: 'absent|\{.*', skep: 'absent|\{.*', topic: '.* Mode\.(Global|Replicated)Job.* at 1\.24', occurs: at_older_versions}
    - {at: 'ServiceInspect body\..*(TmpfsOptions\.Options|NoNewPrivileges)', docker: 'absent|false', skep: 'true|\[.*', topic: '.* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ServiceList body\[\]\.ServiceStatus', docker: absent, skep: '\{.*', topic: '.* status .* at 1\.24', occurs: at_older_versions}
    - {at: 'SwarmInspect body\.(DataPathPort|DefaultAddrPool\[\]|SubnetSize)', docker: 'absent|-?\d+|".*"', skep: 'absent|-?\d+|".*"', topic: 'SwarmInit (DataPathPort|DefaultAddrPool|SubnetSize) .* at 1\.24', occurs: at_older_versions}
    - {at: 'SystemDataUsage body\.\w+', docker: '\[.*|"<positive>"', skep: 'null|0', topic: '.* type usual .* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'ImageBuild body\.aux', docker: absent, skep: '\{"ID":.*', topic: '.* at 1\.24', occurs: at_older_versions}
- reason: A container starts with some settings for which Docker's runtime or log driver fails, and the reverse holds for a device outside `/dev`.
  differences:
    - {at: 'ContainerStart status', docker: '500', skep: '204', topic: '.*(LogConfig\.Type|Propagation usual "r?slave").*'}
    - {at: 'ContainerStart status', docker: '500', skep: '204', topic: '.*Ulimits\[\]\.Soft (absent|zero).*', occurs: sometimes}
    - {at: 'tasks tasks', docker: '"fail"', skep: '1', topic: '.*Ulimits\[\]\.Soft (absent|zero).*', ends_case: true, occurs: sometimes}
    - {at: 'ContainerStart status', docker: '204', skep: '500', topic: '.*(PathInContainer|MemorySwap invalid).*'}
    - {at: 'probe status', docker: '"the container has no log"', skep: 'success', topic: '.*LogConfig\.Type.*'}
    - {at: 'tasks tasks', docker: '"fail"', skep: '1', topic: '.*(sctp|r?slave"|Hosts invalid|Type (absent|zero)|OomScoreAdj invalid|Hard invalid).*', ends_case: true}
    - {at: 'tasks status', docker: '"the tasks: not within.*', skep: 'success', topic: '.*Groups invalid .*', ends_case: true, occurs: sometimes}
    - {at: 'tasks tasks', docker: '"pending"', skep: '1', topic: '.*DiscreteResourceSpec\.Value.*', ends_case: true}
- reason: Errors of `attach` are JSON.
  differences:
    - {at: 'ContainerAttach type', docker: '".*raw-stream"', skep: '"application/json"', topic: '.*(nosuch|invalid).*'}
    - {at: 'ContainerAttach body\.(message|text)', docker: 'absent|"(No such|Invalid).*', skep: 'absent|"(No such|Invalid).*', topic: '.*(nosuch|invalid).*'}
- reason: A command that `exec` cannot start has the runtime's message and the exit code 126 or 127, and emits `exec_die`.
  differences:
    - {at: 'ExecStart body\.stdout', docker: '"(OCI runtime|exec command).*', skep: '"(OCI runtime|exec:).*'}
    - {at: 'ExecInspect body\.ExitCode', docker: '12[78]', skep: '126'}
    - {at: 'events kinds\.container exec_die', docker: absent, skep: '.*"exitCode":"12[67]".*'}

- reason: These are refused with 501
  differences:
    - {at: '((Container|Service|Config|Secret)(Create|Update)|Image(Build|Create)|Network(Connect|Create)|VolumeCreate|SwarmUpdate) status', docker: '20[01]|40[04]', skep: '501', topic: '.*(BlkioWeightDevice|LinkLocalIPs|\.Cgroup |CpuCount|CpuPercent|IOMaximum|fromSrc|squash|ClusterVolumeSpec|"cluster"|"npipe"|PluginSpec|NetworkAttachmentSpec|Templating|Tick |TaskDefaults|CreateMountpoint|scope_swarm).*'}
    - {at: '(ImageCreate|VolumeCreate) body\.message', docker: 'contains "(page not found|is not a swarm manager)"', skep: 'does not', topic: '.*(fromSrc|ClusterVolumeSpec).*'}
- reason: These are accepted and have no effect
  differences:
    - {at: '(Container|Image)Inspect body\.(Host)?Config\.(KernelMemoryTCP|ArgsEscaped|ContainerIDFile|Mounts\[\]\.Consistency)', docker: 'true|-?\d+|".*"', skep: 'absent|""'}

- reason: An empty value may be `null`, `[]`, `{}` or left out.
  differences:
    - {at: '((Config|Container|Image|Network|Secret|Service|Task|Volume)(Create|Inspect|List)|ContainerStats|System(DataUsage|Info)) body\W.*', docker: 'null|\[\]|\{\}|absent', skep: 'null|\[\]|\{\}|absent'}
- reason: Settings are returned in their effective form
  differences:
    - {at: 'ContainerInspect body\.HostConfig\.(Devices\[\]\..*|BlkioWeight|PidsLimit|Isolation)', docker: '""|0|"default"', skep: '\d+|null|""|"rwm"|"/var/lib/scratch/null"'}
    - {at: 'Container(Inspect|List) body.*(Binds|Mounts|Mode)', docker: 'null|""|"z"|\[\{"BindOptions".*', skep: 'absent|""|"ro"|\[".*:ro"\]', topic: '.*(CreateMountpoint|Source (absent|zero)).*'}
    - {at: 'Container(Inspect|List) body.*Mounts\[\]\.Propagation', docker: '"rprivate"', skep: '""', topic: '.*ImageOptions.*'}
    - {at: '(Container|Service)Inspect body.*Mounts\[\]\.(BindOptions.*|VolumeOptions|Type)', docker: 'absent|"rprivate"|"bind"|\{"(ReadOnly\w+|DriverConfig)".*', skep: 'absent|"volume"|\{"ReadOnlyNonRecursive":true\}', topic: '.*(Recursive|DriverConfig\.\w+ zero|Type (absent|zero)).*'}
    - {at: 'ContainerInspect body\.Config\.(MacAddress|Image)', docker: '"<chosen mac>"|"base:latest"', skep: 'absent|"base"'}
    - {at: 'ExecInspect body\.DetachKeys', docker: '"AXg="', skep: '"ctrl-a,x"'}
    - {at: 'ContainerInspect body.*Networks\.bridge\.DriverOpts', docker: '\{.*sysctls.*', skep: 'null', topic: '.*Sysctls usual .*eth0.* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerInspect body\.HostConfig\.Mounts\[\]\.BindOptions.*', docker: 'true|\{"ReadOnlyNonRecursive":true\}', skep: absent, topic: '.* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'NetworkInspect body\.IPAM\.Config\[\]', docker: '\{.*fd77.*', skep: absent, topic: '.*Subnet usual.*'}
    - {at: 'events kinds\.network create (template|n1)\.Actor\.Attributes\.type', docker: '"null"', skep: '"bridge"'}
    - {at: 'ServiceInspect body\.Spec\.TaskTemplate\.ContainerSpec\.Privileges.*', docker: 'absent|false|\{.*"NoNewPrivileges":false.*', skep: 'absent|""'}
    - {at: 'ServiceInspect body\..*(Config\.Monitor|EndpointSpec|Window|DiscreteResourceSpec\.Value|JobIteration\.Index)', docker: absent, skep: '\d+|\{"Mode":"vip"\}'}
    - {at: 'SwarmInspect body\.(Spec\..*|SubnetSize|DefaultAddrPool)', docker: 'absent|0|null', skep: '\d+|\["<address>/8"\]'}
    - {at: '(Config|Secret)List body\[\]\.Spec\.Templating', docker: '\{"Options":.*', skep: absent, topic: '.*Templating\.Options.*'}
    - {at: 'TaskList body\[\]\.NetworksAttachments\[\]\.Network\.Spec\.IPAMOptions', docker: absent, skep: '\{"Driver":\{"Name":"default"\}\}'}
- reason: Fields of other API versions stay in the responses
  differences:
    - {at: 'ImageInspect body\.(Container)?Config.*', docker: absent, skep: 'true|false|".*"|\{.*|-?\d+'}
    - {at: 'ImageInspect body\.ContainerConfig.*', docker: 'true|false|".*"|\{.*|\[.*|null', skep: 'absent|true|false|".*"|\{.*|\[.*|null', occurs: at_older_versions}
    - {at: 'ImageInspect body\.Config\..*', docker: '""|false', skep: 'true|".*"', topic: 'ImageCommit .* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'SystemDataUsage body\.BuilderSize', docker: absent, skep: '0'}
    - {at: 'ImageList body\[\]\.Containers', docker: '-1', skep: '\d+', occurs: at_older_versions}
    - {at: 'SystemInfo body\.BridgeNf.*', docker: 'absent|false', skep: 'true'}
    - {at: 'ContainerList body\.lines\[\]\.HostConfig\.Annotations', docker: absent, skep: '\{.*', topic: '.* at 1\.(24|41|44)', occurs: at_older_versions}
    - {at: 'ContainerStats type', docker: '""', skep: '"application/json"', topic: '.* at 1\.24', occurs: at_older_versions}
    - {at: 'Service(Inspect|List) body(\[\])?\.Skep', docker: absent, skep: '\{"ImageID":.*'}
    - {at: 'ImageInspect body\.ContainerConfig\.Shell', docker: absent, skep: '\[".*"\]', topic: 'ImageCommit Shell .* at 1\.(24|41|44)', occurs: at_older_versions}
- reason: Fields that describe the engine itself, its storage and its paths have skep's values.
  differences:
    - {at: '(Container|Image)Inspect body\.(Driver|GraphDriver\.Name)', docker: '"overlay2"', skep: '"overlayfs"'}
    - {at: '(Container|Image)Inspect body\.GraphDriver\.Data\.\w+Dir', docker: 'absent|"<data root>/.*', skep: 'absent|"<data root>/.*'}
    - {at: 'ImageInspect body\.(Container|DockerVersion)', docker: '"28\..*|"<id>"', skep: '""|absent'}
    - {at: 'ImageInspect body\.Metadata\.LastTagTime', docker: '"0001-.*', skep: '"<time>"'}
    - {at: 'NetworkInspect body\.Driver', docker: '"null"', skep: '"bridge"', topic: 'NetworkCreate ConfigOnly .*'}
    - {at: 'ContainerInspect body\.(\w+Path|NetworkSettings\.Sandbox\w+)', docker: '""|"/var/run/docker/.*|"<id>"', skep: '""|"<data root>/containers/.*|"net"|"/proc/\d+/ns/net"'}
    - {at: 'Container(Inspect|List) body.*Mounts\[\]\.Source', docker: '""|"<data root>.*', skep: '"base"|"(<data root>|/run/skep)/volumes/.*'}
    - {at: 'Volume(Create|Inspect|List) body.*Mountpoint', docker: '"<data root>/volumes/.*', skep: '"/run/skep/.*'}
    - {at: 'SystemVersion body.*\.ApiVersion', docker: '"1\.51"', skep: '"1\.52"'}
    - {at: 'SystemVersion body.*\.(BuildTime|GitCommit|GoVersion|Version|Platform\.Name)', docker: '".*"', skep: '""|".*skep.*'}
    - {at: 'SystemVersion body\.Components\[\]', docker: '"(containerd|docker-init|runc)"', skep: absent}
    - {at: 'SystemInfo body\.(Containerd.*|Driver.*|FirewallBackend.*|ID|Init.*|KernelMemoryTCP|LiveRestoreEnabled|NEventsListener|NFd|NGoroutines|Plugins.*|Run[ct].*|ServerVersion)', docker: 'absent|".*"|\{.*|\[.*|-?\d+|true|false', skep: 'absent|".*"|\{.*|\[.*|-?\d+|true|false'}
    - {at: 'SystemInfo body\.(KernelMemory|SecurityOptions\[\])', docker: 'absent|true|".*"', skep: 'absent|false|".*"', topic: '.* at 1\.(24|41)', occurs: at_older_versions}
    - {at: 'Node(Inspect|List) body(\[\])?\.Description\.Engine\.(EngineVersion|Plugins\[\])', docker: 'absent|"(28\..*|awslogs|splunk)"', skep: 'absent|"(.*skep.*|none|.*sshfs.*)"'}
    - {at: '(Network|Task)(Inspect|List) body.*vxlanid_list', docker: '"4\d{3}"', skep: '"4\d{3}"', occurs: sometimes}
- reason: Warnings are skep's own.
  differences:
    - {at: '(Container|Service)(Create|Update) body\.Warnings(\[\])?', docker: 'absent|null|".*"|\[.*', skep: 'absent|null|".*"|\[.*'}
- reason: Statistics have more counters, and lack the tables that only old I/O schedulers fill.
  differences:
    - {at: 'ContainerStats body\..*', docker: 'absent|"0001-.*', skep: '"(<number>|<id>|<time>|/up|linux)"|\{"major":.*'}
- reason: Streams of `attach` and `exec` without a terminal always have the content type of multiplexed streams.
  differences:
    - {at: '(ContainerAttach|ExecStart) type', docker: '".*raw-stream"', skep: '".*multiplexed-stream"'}

- reason: A container has its networks' ids from its creation, and its addresses and DNS names only while it runs. Lists show the same details as `inspect`.
  differences:
    - {at: '(Container(Inspect|List)|SystemDataUsage) body.*Networks\.\w+\.NetworkID', docker: '""', skep: '"<id>"'}
    - {at: 'ContainerList body\.lines\[\]', docker: absent, skep: '"/new"', topic: '.*filters\.network usual "\$.*'}
    - {at: 'ContainerInspect body.*\.DNSNames', docker: '\[.*', skep: 'null'}
    - {at: 'ContainerList body.*Networks\.\w+\.(Aliases|DNSNames|DriverOpts|Links)', docker: 'null', skep: '\[.*|\{.*'}
    - {at: 'ContainerList body.*Networks\.\w+\.(EndpointID|Gateway|IPAddress|IPPrefixLen|MacAddress)', docker: '"<(id|address|mac)>"|\d+', skep: '""|0', topic: 'scenario port_in_use|seed .*'}
    - {at: 'ContainerList body\.lines\[\]\.Ports\[\]', docker: absent, skep: '\d+', topic: 'scenario published_port_on_an_internal_network|seed .*'}
- reason: A list shows a container as stopped as soon as `kill` or `stop` has returned. Docker may also send `die` later.
  differences:
    - {at: 'events kinds\.container die', docker: absent, skep: '\{"Action":.*', topic: 'Container(Attach|Wait) .*', occurs: sometimes}
    - {at: 'events lifecycles\.c1', docker: '"create start "', skep: '"create start die "', topic: 'Container(Attach|Wait) .*', occurs: sometimes}
    - {at: 'ContainerList body\.lines\[\]\.State', docker: '"running"', skep: '"exited"', topic: 'seed .*', ends_case: true, occurs: sometimes}
- reason: An `exec` without streams runs in the background, as in Docker, so either engine may finish it first.
  differences:
    - {at: 'ExecInspect body\.(ExitCode|Running)', docker: 'null|0|true|false', skep: 'null|0|true|false', topic: 'ContainerExec AttachStdout (absent|zero) .*', occurs: sometimes}
    - {at: 'events kinds\.container exec_die', docker: 'absent|.*"exitCode":"0".*', skep: 'absent|.*"exitCode":"0".*', topic: 'ContainerExec AttachStdout (absent|zero) .*|ExecStart Detach .*', occurs: sometimes}
- reason: A network counts as in use while a stopped container is connected to it, so `prune` keeps it.
  differences:
    - {at: 'NetworkPrune body\.NetworksDeleted.*', docker: '\[?"n[12]".*', skep: 'absent|null', ends_case: true}
    - {at: 'NetworkList body(\[\])?', docker: 'absent|"n[12]"', skep: 'absent|"n[12]"', topic: '.*dangling.*'}
- reason: The network `none` has no endpoints and no events. `NetworkDisabled` works like it
  differences:
    - {at: 'Container(Inspect|List) body.*Networks\.none\.EndpointID', docker: '"<id>"', skep: '""'}
    - {at: 'events kinds\.network (dis)?connect none', docker: '\{"Action":.*', skep: absent}
    - {at: 'probe (hostname_file|hosts|resolv|mounts\./etc/.*)|Container(Inspect|List) body.*Networks\.bridge', docker: absent, skep: '\{.*|\[.*', topic: '.* NetworkDisabled usual.*'}
- reason: An internal network or an overlay names its gateway, although no default route leads there.
  differences:
    - {at: 'Container(Inspect|List) body.*Networks\.n1\.Gateway', docker: '""', skep: '"<address>"', topic: '.*(Internal|internal|overlay|of_a_task).*'}
- reason: A port in `PortBindings` is published even if it is not exposed or its list is empty.
  differences:
    - {at: 'Container(Inspect|List) body.*Ports.*', docker: 'absent|null', skep: '\[\{"HostIp".*|"0\.0\.0\.0"|"<port>"|\d+', topic: '.*PortBindings usual.*'}
- reason: Changing `Memory` alone keeps the proportion of swap
  differences:
    - {at: 'ContainerUpdate status', docker: '409', skep: '200', topic: 'ContainerUpdate Memory usual.*'}
    - {at: 'ContainerInspect body\.HostConfig\.MemorySwap', docker: '\d+', skep: '\d+', topic: 'ContainerUpdate Memory usual.*'}
- reason: Volumes do not receive later mounts from the host. `/sys/fs/cgroup`, secrets and configs are mounted with stricter flags, the mode of a tmpfs is honoured, and the init process needs no mount.
  differences:
    - {at: 'probe mounts\./.*\.propagation', docker: '"master"', skep: '"-"'}
    - {at: 'probe mounts\./sys/fs/cgroup\.flags', docker: '"rw,nosuid,nodev,noexec,relatime"', skep: '"ro,nosuid,nodev,noexec,relatime"', occurs: sometimes}
    - {at: 'probe mounts\./sbin/docker-init', docker: '\{.*', skep: absent}
    - {at: 'probe mounts\./.*\.flags', docker: '"ro,relatime"', skep: '"ro,nosuid,nodev,noexec,relatime"', topic: '.*(Secrets|Configs|ReadonlyPaths).*'}
    - {at: 'probe mounts\./.*\.options', docker: '"ro"', skep: '"rw,mode=700,noswap"', topic: '.*(Secrets|Configs).*'}
    - {at: 'probe mounts\./mnt/below\.flags', docker: '"ro,relatime"', skep: '"rw,relatime"', topic: 'ServiceCreate .*ReadOnlyNonRecursive usual.*'}
    - {at: 'probe files\[\]', docker: 'absent|"/data 755 .*', skep: 'absent|"/data 700 .*', topic: '.*Tmpfs usual.*mode=.*'}
- reason: '`top` draws no tree.'
  differences:
    - {at: 'ContainerTop body\.Processes\[\]', docker: 'absent|\["root"\]', skep: 'absent|\["root","sleep 1000"\]', topic: '.*--forest.*'}

- reason: An archive of `save` has no entries for directories. One of `export` has only the files that the container has.
  differences:
    - {at: 'ImageGet(All)? body\.files\.blobs/(sha256/)?', docker: '"Directory .*', skep: absent}
    # Docker adds a description of each layer in its first format.
    - {at: 'ImageGet(All)? body\.files\.blobs/sha256/<id>\[\]', docker: '"Regular 644 0:0"', skep: absent}
    - {at: 'ImageGet(All)? body\.files\.oci-layout', docker: '"Regular .*1\.0\.0.*', skep: '"Regular .*1\.0\.0.*'}
    - {at: 'ContainerExport (type|body\.files\.(dev/.*|etc/(hostname|hosts|resolv\.conf)|proc/|sys/))', docker: '"(\w+ 755 0:0|application/octet-stream)"', skep: 'absent|"(Regular 644 0:0|Directory 555 0:0|application/x-tar)"'}
- reason: A step of a build has a low share of the CPU and a memory limit, unless the request sets them
  differences:
    - {at: 'ImageBuild body\.lines\[\]', docker: '"output (shares 1024|memory 9223372036854771712|memory max)"', skep: absent}
    - {at: 'ImageBuild body\.lines\[\]', docker: absent, skep: '"output (shares 64|memory \d{9,13})"'}
- reason: Stages are built side by side, so later ones have output even if an earlier one fails.
  differences:
    - {at: 'ImageBuild body\.(aux|lines\[\])', docker: absent, skep: '\{"ID":.*|"Step 3/3 .*', topic: 'scenario unused_stage_that_fails', occurs: sometimes}
- reason: A pull or a push of all tags reports each tag by name.
  differences:
    - {at: 'ImageCreate body\.lines\[\]|events kinds\.image pu(ll|sh)\.(Actor\.ID|id)', docker: 'absent|".*localhost:5000/(remote|pushed)"', skep: 'absent|".*localhost:5000/(remote|pushed):[12]"', topic: '.*(fromImage usual "localhost:5000/remote"|tag (absent|zero)).*'}
- reason: '`load` with a `platform` loads the whole archive, and fails if no image has that platform.'
  differences:
    - {at: 'ImageLoad body\.failed', docker: absent, skep: 'true', topic: '.*s390x.*', ends_case: true}
- reason: '`prune` removes volumes and names of images in another order'
  differences:
    - {at: 'events kinds\.volume destroy\.Actor\.ID', docker: '".*"', skep: '".*"', topic: 'seed \d+', occurs: sometimes}
    - {at: 'ImagePrune body\.ImagesDeleted\[\]\.Untagged', docker: '".*"|absent', skep: '".*"|absent', ends_case: true, occurs: sometimes}
    - {at: 'events kinds\.image (untag|delete)\.Actor\.Attributes\..*', docker: '".*"|absent', skep: '".*"|absent', topic: 'seed \d+', occurs: sometimes}
- reason: A container can be committed after its image was removed by force.
  differences:
    - {at: 'ImageCommit status', docker: '404', skep: '201', topic: 'seed .*', ends_case: true}

- reason: The swarm acts shortly after its response, as in Docker, so a service's `Endpoint` and the swarm's events may come later. Internal steps have no events.
  differences:
    - {at: 'Service(Inspect|List) body(\[\])?\.Endpoint\..*', docker: 'absent|"(vip|dnsrr)"|\[.*|\{.*|\d+', skep: 'absent|"(vip|dnsrr)"|\[.*|\{.*|\d+', topic: '(seed|ServiceCreate|ServiceUpdate) .*', occurs: sometimes}
    # The scenarios endpoint_of_a_service and events_of_a_swarm wait for what may be late here.
    - {at: 'events kinds\.(node|service|secret|config) \w+', docker: 'absent|\{"Action":.*', skep: 'absent|\{"Action":.*', occurs: sometimes}
    - {at: 'events kinds\.(node|service|secret|config) \w+\.Actor\.Attributes\..*', docker: 'absent|".*"', skep: 'absent|".*"', occurs: sometimes}
    - {at: 'events kinds\.network (update|remove) .*', docker: 'absent|\{"Action":.*', skep: 'absent|\{"Action":.*'}
    # Local events are compared only if there is no event of a service.
    - {at: 'events (kinds\.(container|volume) .*|lifecycles\.other)', docker: absent, skep: '\{"Action":.*|".*"', topic: 'ServiceCreate .*VolumeOptions\.Subpath .*', occurs: sometimes}
    - {at: 'events kinds\.network (create|destroy) (bridge|host|ingress|docker_gwbridge|o[12])', docker: 'absent|\{"Action":.*', skep: 'absent|\{"Action":.*'}
    - {at: 'events kinds\.network destroy n1', docker: 'absent|\{"Action":.*', skep: 'absent|\{"Action":.*', topic: 'ServiceCreate .*', occurs: sometimes}
- reason: A task reaches its host and the outside through `docker_gwbridge`, which also has IPv6. It has no interface on the ingress network
  differences:
    - {at: 'probe (addresses|hosts|links|resolv|routes)\[\]', docker: 'absent|"(.*eth(0|<n>).*|nameserver 127\.0\.0\.11|options ndots:0)"', skep: 'absent|"(.*eth0.*|<address> <short id>|nameserver .*)"', topic: 'ServiceCreate EndpointSpec\.Ports.*'}
    - {at: 'probe (addresses|hosts)\[\]', docker: absent, skep: '"(eth<n> <address>/64|<address> <short id>|10\.77\.0\.9 store)"', topic: 'ServiceCreate .*(Networks\[\]|Hosts usual).*'}
    - {at: 'events kinds\.network connect docker_gwbridge', docker: absent, skep: '\{"Action":.*'}
- reason: A task's `NetworkMode` names one of its networks.
  differences:
    - {at: 'ContainerInspect body\.HostConfig\.NetworkMode', docker: '"bridge"', skep: '"<swarm id>"', topic: 'scenario container_of_a_task'}
- reason: A task's memory reservation also protects that much of its memory when the node runs short.
  differences:
    # Newer kernels accept a soft limit of cgroup v1, and discard it.
    - {at: 'probe memory\.soft_limit_in_bytes\[\]', docker: 'absent|"9223372036854771712"', skep: 'absent|"67108864"', topic: 'ServiceCreate .*Reservations\.MemoryBytes usual.*', occurs: sometimes}
- reason: The data of a secret or a config can be updated.
  differences:
    - {at: '(Config|Secret)Update status', docker: '400', skep: '200', topic: '.* Data usual.*'}
- reason: A secret or a config without a mode is readable, and one without an owner belongs to root.
  differences:
    - {at: 'probe files\[\]', docker: 'absent|"\S+ 0 0:0 .*', skep: 'absent|"\S+ 444 0:0 .*', topic: '.*File\.Mode (absent|zero).*'}
    - {at: 'tasks tasks', docker: '"fail"', skep: '1', topic: '.*File\.[UG]ID (absent|zero).*', ends_case: true}

- reason: Failed requests, the steps of a build and the mounts for a copy have no events.
  differences:
    - {at: 'events kinds\.(network disconnect \w+|volume (un)?mount)', docker: '\{"Action":.*', skep: absent, topic: 'scenario (port_in_use|empty_command)|pair links: to another network.*|seed \d+|.*Subpath invalid .*'}
    - {at: 'events (kinds\.(volume create|network (dis)?connect \w+))', docker: 'absent|\{"Action":.*', skep: 'absent|\{"Action":.*', topic: 'ContainerCreate .*(invalid|LogConfig\.Type|shared"|StorageOpt|"image"|Soft (absent|zero)).*'}
    - {at: 'events kinds\.volume destroy', docker: '\{"Action":.*', skep: absent, topic: 'Image.*|pair mounts: image with .*'}
- reason: A container is connected to its networks before its command is looked up.
  differences:
    - {at: 'events kinds\.network connect bridge', docker: absent, skep: '\{"Action":"connect".*', topic: 'scenario empty_command'}
- reason: Events may have more attributes, such as the path of a copy.
  differences:
    - {at: 'events kinds\.(container (archive-path|extract-to-dir)|image create)\.Actor\.Attributes\..*', docker: absent, skep: '".*"'}
