SystemInfo: {}
SystemVersion: {}
SystemPing: {}
SystemPingHead: {}
SystemAuth:
  body: {serveraddress: "localhost:5000", username: user, password: secret}
  usual: {username: [other], password: [other], email: [user@example.test], serveraddress: ["http://localhost:5000/v2/"]}
SystemDataUsage:
  setup: ['create c1 {"HostConfig":{"Binds":["v1:/data"]}}']
  usual: {type: [[image], [container, volume], [build-cache]]}
SystemEvents:
  setup:
    - 'POST /networks/create {"Name":"n1"}'
    - 'run c1 {"Cmd":["true"],"Labels":{"team":"blue"},"HostConfig":{"NetworkMode":"n1","Binds":["v1:/data"]}}'
    - POST /containers/c1/wait
    - POST /commit?container=c1&repo=app
    - POST /images/app/tag?repo=other
  query: {since: "${start}", until: "${now}"}
  may_not_end: true
  usual:
    since: ["1", "${now}"]
    until: ["${start}", "1"]
    filters.config: [nosuch]
    filters.container: [c1, "${/containers/c1/json#/Config/Hostname}", c]
    filters.daemon: [machine]
    filters.event: [start, [create, die]]
    filters.image: [base, other, "other:latest"]
    filters.label: [team, team=blue, team=red]
    filters.network: [n1]
    filters.node: [nosuch]
    filters.plugin: [nosuch]
    filters.scope: [local, swarm]
    filters.secret: [nosuch]
    filters.service: [nosuch]
    filters.type: [container, [network, volume], image]
    filters.volume: [v1]
  context: {since: {query: {filters: '{"container":["${/containers/c1/json#/Id}"]}'}}}
Session: {skip: {all: BuildKit needs a session}}
PluginList: {usual: {filters.capability: [volumedriver], filters.enable: ["true"]}}
PluginInspect: {targets: [missing]}
PluginDelete: {targets: [missing]}
PluginEnable: {targets: [missing], query: {timeout: 0}, usual: {timeout: [5]}}
PluginDisable: {targets: [missing]}
GetPluginPrivileges: &plugin {skip: {all: a plugin could affect the machine}}
PluginPull: *plugin
PluginUpgrade: *plugin
PluginCreate: *plugin
PluginPush: *plugin
PluginSet: *plugin
