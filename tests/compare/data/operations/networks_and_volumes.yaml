VolumeList:
  setup: &volumes
    - 'POST /volumes/create {"Name":"v1","Labels":{"team":"blue"}}'
    - 'POST /volumes/create {"Name":"spare","Labels":{"team":"red"},"DriverOpts":{"type":"tmpfs","device":"tmpfs"}}'
    - POST /volumes/create {}
    - 'create c1 {"HostConfig":{"Binds":["v1:/data","made:/mnt"]}}'
  usual:
    filters.dangling: ["true", "0"]
    filters.driver: [local, loc]
    filters.label: [team, team=red]
    filters.name: [v1, par, ^s.*e$]
VolumeInspect: {setup: *volumes, targets: [v1, spare, made]}
VolumeDelete: {setup: *volumes, targets: [spare, v1], then: [GET /volumes]}
VolumePrune:
  setup: *volumes
  then: [GET /volumes]
  usual: {filters.label: [team], filters.all: ["true", "false"]}
VolumeCreate:
  body: {Name: v1}
  then: [GET /volumes]
  usual: {Name: [a.b-c, v], Driver: [local], DriverOpts: [{type: tmpfs, device: tmpfs}, {type: tmpfs}], Labels: [{team: blue}]}
  invalid: {Name: [a/b]}
  skip: {ClusterVolumeSpec: skep does not have it}
VolumeUpdate: {skip: {all: skep does not have it}}
NetworkList:
  setup: &networks
    - 'POST /networks/create {"Name":"n1","Labels":{"team":"blue"},"IPAM":{"Config":[{"Subnet":"10.77.0.0/24"}]}}'
    - 'POST /networks/create {"Name":"spare","Labels":{"team":"red"}}'
    - 'run c1 {"HostConfig":{"NetworkMode":"n1"}}'
  usual:
    filters.dangling: ["true", "0"]
    filters.driver: [bridge, "null", bri]
    filters.id: ["${/networks/n1#/Id}"]
    filters.label: [team, team=red]
    filters.name: [n1, par, ^n]
    filters.scope: [local, swarm]
    filters.type: [custom, builtin]
NetworkInspect: {setup: *networks, targets: [n1, spare, bridge, none, host, "${/networks/n1#/Id}"], usual: {scope: [local, swarm]}}
NetworkDelete: {setup: *networks, targets: [spare, n1, bridge], then: [GET /networks]}
NetworkPrune:
  setup: ['POST /networks/create {"Name":"n1","Labels":{"team":"blue"}}']
  usual: {filters.until: [1h, "4000000000"], filters.label: [team, team=red]}
NetworkCreate:
  body: {Name: n1}
  then: [GET /networks/n1]
  effect: ['run c1 {"Cmd":["sh","/probe.sh"],"HostConfig":{"NetworkMode":"n1"}}', probe c1, GET /containers/c1/json]
  usual:
    Name: [bridge, default, n]
    Driver: [bridge, overlay, host, "null"]
    Scope: [local, swarm]
    ConfigFrom.Network: [template]
    IPAM.Driver: [default]
    IPAM.Config[].Subnet: [10.77.0.0/30, "fd77::/64"]
    IPAM.Config[].IPRange: [10.77.0.128/25]
    IPAM.Config[].Gateway: [10.77.0.254]
    IPAM.Config[].AuxiliaryAddresses: [{printer: 10.77.0.2}]
    IPAM.Options: [{team: blue}]
    Options:
      - {com.docker.network.driver.mtu: "1400"}
      - {com.docker.network.bridge.name: own0, com.docker.network.bridge.enable_icc: "false"}
      - {com.docker.network.enable_ipv6: "true"}
      - {com.docker.network.container_iface_prefix: ethx}
    Labels: [{team: blue}]
  invalid:
    IPAM.Config[].Subnet: [10.77.0.5/24]
    IPAM.Config[].IPRange: [10.78.0.0/25]
    IPAM.Config[].Gateway: [10.78.0.1]
    Options: [{com.docker.network.driver.mtu: x}]
  context:
    IPAM.Config: {body: {IPAM: {Config: [{Subnet: 10.77.0.0/24}]}}}
    EnableIPv4: {body: {EnableIPv6: true}}
    ConfigFrom: {setup: ['POST /networks/create {"Name":"template","ConfigOnly":true,"IPAM":{"Config":[{"Subnet":"10.77.0.0/24"}]}}']}
NetworkConnect:
  setup: ['POST /networks/create {"Name":"n1","EnableIPv6":true,"IPAM":{"Config":[{"Subnet":"10.77.0.0/24"},{"Subnet":"fd77::/64"}]}}', create c1]
  targets: [n1, bridge, none]
  body: {Container: c1}
  then: [GET /containers/c1/json]
  usual:
    Container: [nosuch]
    EndpointConfig.IPAMConfig.IPv4Address: [10.77.0.9]
    EndpointConfig.IPAMConfig.IPv6Address: ["fd77::9"]
    EndpointConfig.IPAMConfig.LinkLocalIPs: [[169.254.7.7]]
    EndpointConfig.Links: [["c1:self"]]
    EndpointConfig.MacAddress: ["02:aa:00:00:00:01"]
    EndpointConfig.Aliases: [[web]]
    EndpointConfig.DriverOpts: [{com.docker.network.endpoint.ifname: eth7}]
    EndpointConfig.GwPriority: [10]
  skip:
    EndpointConfig.NetworkID: &output the field belongs to responses
    EndpointConfig.EndpointID: *output
    EndpointConfig.Gateway: *output
    EndpointConfig.IPAddress: *output
    EndpointConfig.IPPrefixLen: *output
    EndpointConfig.IPv6Gateway: *output
    EndpointConfig.GlobalIPv6: *output
    EndpointConfig.DNSNames: *output
NetworkDisconnect:
  setup: [create c1]
  targets: [bridge, none]
  body: {Container: c1}
  then: [GET /containers/c1/json]
  usual: {Container: [nosuch]}
