links:
  steps:
    - run db
    - 'run app {"HostConfig":{"Links":["db:store"]}}'
    - GET /containers/json
    - DELETE /containers/app/store?link=1
    - exec app grep -c store /etc/hosts
    - GET /containers/json
    - POST /containers/db/stop
    - 'run late {"HostConfig":{"Links":["db"]}}'
volumes_from_with_one_path:
  steps:
    - 'run one {"Cmd":["sh","-c","echo one >/d/f"],"Volumes":{"/d":{}}}'
    - POST /containers/one/wait
    - 'run two {"Cmd":["sh","-c","echo two >/d/f"],"Volumes":{"/d":{}}}'
    - POST /containers/two/wait
    - 'run c1 {"HostConfig":{"VolumesFrom":["one","two"]}}'
    - exec c1 cat /d/f
tag_that_has_moved:
  steps:
    - 'POST /build?t=app @files {"Dockerfile":"FROM base\nLABEL a=b"}'
    - 'create c1 {"Image":"app"}'
    - POST /images/base/tag?repo=app
    - GET /containers/json?all=1
update_of_a_running_container:
  steps:
    - 'run c1 {"HostConfig":{"PidsLimit":20,"AutoRemove":true,"Memory":67108864}}'
    - 'POST /containers/c1/update {"PidsLimit":0,"CpuShares":512,"Memory":100663296}'
    - exec c1 sh /probe.sh once | grep -E '^(pids|cpu|memory.limit)'
    - 'POST /containers/c1/update {"RestartPolicy":{"Name":"always"}}'
working_directory_exists_after_create:
  steps:
    - 'create c1 {"WorkingDir":"/new/directory"}'
    - 'PUT /containers/c1/archive?path=/new/directory/ @files {"file":"text"}'
image_mount_outlives_its_tag:
  steps:
    - 'POST /images/create?fromSrc=-&repo=files @files {"file":"text"}'
    - 'create c1 {"HostConfig":{"Mounts":[{"Type":"image","Source":"files","Target":"/mnt"}]}}'
    - DELETE /images/files?force=1
    - POST /containers/c1/start
    - exec c1 cat /mnt/file
upgrade_without_connection_header:
  steps:
    - 'run c1 {"Cmd":["sh","-c","echo end=; exec sleep 1000"]}'
    - probe c1
    - upgrade POST /containers/c1/attach?logs=1&stdout=1
    - 'POST /containers/c1/exec {"Cmd":["echo","out"],"AttachStdout":true}'
    - upgrade POST /exec/${created}/start {}
exec_after_its_end:
  steps:
    - run c1
    - 'POST /containers/c1/exec {"Cmd":["true"],"AttachStdout":true}'
    - POST /exec/${created}/start {}
    - GET /exec/${created}/json
    - POST /exec/${created}/start {}
    - DELETE /containers/c1?force=1
    - GET /exec/${created}/json
kill_stops_the_restart_policy:
  steps:
    - 'run c1 {"Cmd":["sh","-c","trap exit TERM; echo end=; sleep 1000 & wait"],"StopSignal":"QUIT","HostConfig":{"RestartPolicy":{"Name":"unless-stopped"}}}'
    - probe c1
    - POST /containers/c1/kill?signal=TERM
    - 'await /containers/c1/json#/State/Status "exited"'
restart_on_failure:
  steps:
    - 'run c1 {"Cmd":["false"],"HostConfig":{"RestartPolicy":{"Name":"on-failure","MaximumRetryCount":2}}}'
    - 'await /containers/c1/json#/State/Status "exited"'
    - GET /containers/c1/json
automatic_removal:
  steps:
    - 'run c1 {"Volumes":{"/data":{}},"HostConfig":{"AutoRemove":true}}'
    - POST /containers/c1/restart
    - POST /containers/c1/stop
    - await /containers/c1/json null
    - GET /volumes
port_in_use:
  steps:
    - 'run c1 {"ExposedPorts":{"80/tcp":{}},"HostConfig":{"PortBindings":{"80/tcp":[{"HostPort":"8080"}]}}}'
    - 'run c2 {"ExposedPorts":{"80/tcp":{}},"HostConfig":{"PortBindings":{"80/tcp":[{"HostPort":"8080"}]}}}'
    - 'run c3 {"ExposedPorts":{"80/tcp":{}},"HostConfig":{"PortBindings":{"80/tcp":[{"HostIp":"127.0.0.1","HostPort":"5000"}]}}}'
    - GET /containers/json?all=1
read_only_bind_of_an_old_client:
  steps:
    - 'v43 POST /containers/create?name=c1 {"Image":"base","HostConfig":{"Binds":["/var/lib/scratch/directory:/mnt:ro"]}}'
    - POST /containers/c1/start
    - exec c1 grep /mnt /proc/mounts | cut -d' ' -f2,4 | cut -d, -f1
events_since_zero:
  steps:
    - create c1
    - 'GET /events?since=0&until=${now}&filters={"container":["${/containers/c1/json#/Id}"]}'
    - 'GET /events?until=${now}&filters={"container":["${/containers/c1/json#/Id}"]}'
subpath_made_after_the_creation:
  steps:
    - 'POST /containers/create?name=app {"Image":"base","Cmd":["sleep","1000"],"HostConfig":{"Mounts":[{"Type":"volume","Source":"v1","Target":"/etc/app","VolumeOptions":{"Subpath":"sub"}}]}}'
    - 'run init {"HostConfig":{"Binds":["v1:/v"]}}'
    - exec init mkdir -p /v/sub/made
    - POST /containers/app/start
    - exec app ls /etc/app
resize_without_a_terminal:
  steps: [run c1, 'POST /containers/c1/resize?h=10&w=10']
unused_stage_that_fails:
  steps:
    - 'POST /build?t=app&forcerm=1 @files {"Dockerfile":"FROM base AS test\nRUN exit 1\nFROM base"}'
    - GET /images/app/json
empty_home:
  steps:
    - 'run c1 {"Env":["HOME="]}'
    - exec c1 tr '\0' '\n' </proc/1/environ | grep ^HOME
empty_command:
  steps:
    - 'create c1 {"Entrypoint":[],"Cmd":[""]}'
    - POST /containers/c1/start
exec_without_streams:
  steps:
    - run c1
    - 'POST /containers/c1/exec {"Cmd":["sleep","1000"]}'
    - POST /exec/${created}/start {}
