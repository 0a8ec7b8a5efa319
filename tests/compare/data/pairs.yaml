# Each choice under `first` is combined with each under `second`. A case has the steps `before`, runs the container `app`
# with the fields under `set`, and ends with the steps `after` and `observe`.

network mode:
  before: &networks
    - 'POST /networks/create {"Name":"n1","IPAM":{"Config":[{"Subnet":"10.77.0.0/24"}]}}'
    - 'POST /networks/create {"Name":"n2","Internal":true,"IPAM":{"Config":[{"Subnet":"10.78.0.0/24"}]}}'
  first:
    default: {}
    none: {set: {HostConfig: {NetworkMode: none}}}
    own: {set: {HostConfig: {NetworkMode: n1}}}
    internal: {set: {HostConfig: {NetworkMode: n2}}}
    only an endpoint: {set: {NetworkingConfig: {EndpointsConfig: {n2: {}}}}}
    container: {before: [run other], set: {HostConfig: {NetworkMode: "container:other"}}}
  second:
    published: {set: {ExposedPorts: {80/tcp: {}}, HostConfig: {PortBindings: {80/tcp: [{HostPort: "8080"}]}}}}
    all published: {set: {HostConfig: {PublishAllPorts: true}}}
    exposed: {set: {ExposedPorts: {80/tcp: {}}}}
    name server: {set: {HostConfig: {Dns: [10.77.0.53]}}}
    extra host: {set: {HostConfig: {ExtraHosts: ["extra:10.77.0.9"]}}}
    host name: {set: {Hostname: own}}
    connected: {after: ['POST /networks/n1/connect {"Container":"app"}']}
    alias on the bridge: {after: ['POST /networks/bridge/connect {"Container":"app","EndpointConfig":{"Aliases":["web"]}}']}
  observe:
    - exec app ip route | cut -d' ' -f1 | sort; grep -c extra /etc/hosts; grep -c '^nameserver 10.77' /etc/resolv.conf

mounts:
  before:
    - 'run store {"Volumes":{"/data":{}}}'
    - exec store touch /data/rows
  first:
    plain image: {}
    image with the volume:
      before: ['POST /build?t=db @files {"Dockerfile":"FROM base\nVOLUME /data"}']
      set: {Image: db}
    image with a volume below:
      before: ['POST /build?t=db @files {"Dockerfile":"FROM base\nVOLUME /data/sub"}']
      set: {Image: db}
    anonymous volume: {set: {Volumes: {/data: {}}}}
    read-only root: {set: {HostConfig: {ReadonlyRootfs: true}}}
  second:
    inherited: {set: {HostConfig: {VolumesFrom: [store]}}}
    inherited read-only: {set: {HostConfig: {VolumesFrom: ["store:ro,z"]}}}
    inherited and named: {set: {HostConfig: {VolumesFrom: [store], Binds: ["v1:/data"]}}}
    named read-only: {set: {HostConfig: {Binds: ["v1:/data:z,ro"]}}}
    not copied: {set: {HostConfig: {Binds: ["v1:/data:nocopy"]}}}
    tmpfs: {set: {HostConfig: {Tmpfs: {/data: ""}}}}
  observe:
    - exec app find /data | sort; touch /data/new /data/sub/new 2>&1
    - exec store find /data | sort

links:
  before: *networks
  first:
    on the bridge: {before: [run store], set: {HostConfig: {Links: ["store:linked"]}}}
    on a network:
      before: ['run store {"HostConfig":{"NetworkMode":"n1"}}']
      set: {HostConfig: {NetworkMode: n1}, NetworkingConfig: {EndpointsConfig: {n1: {Links: ["store:linked"]}}}}
    to another network:
      before: ['run store {"HostConfig":{"NetworkMode":"n1"}}']
      set: {HostConfig: {Links: ["store:linked"]}}
  second:
    unchanged: {}
    target restarted: {after: ["POST /containers/store/restart?t=0"]}
    target renamed: {after: ["POST /containers/store/rename?name=moved"]}
    both restarted: {after: ["POST /containers/store/restart?t=0", "POST /containers/app/restart?t=0"]}
  observe:
    - exec app timeout 3 ping -c1 linked >/dev/null 2>&1 && echo reached || echo lost

addresses:
  before: []
  first:
    range:
      before: ['POST /networks/create {"Name":"n1","IPAM":{"Config":[{"Subnet":"10.77.0.0/24","IPRange":"10.77.0.128/25"}]}}']
    range and gateway:
      before: ['POST /networks/create {"Name":"n1","IPAM":{"Config":[{"Subnet":"10.77.0.0/24","IPRange":"10.77.0.128/25","Gateway":"10.77.0.9"}]}}']
    IPv6 first:
      before: ['POST /networks/create {"Name":"n1","EnableIPv6":true,"IPAM":{"Config":[{"Subnet":"fd71::/64"},{"Subnet":"10.77.0.0/24"}]}}']
  second:
    allocated: {set: {HostConfig: {NetworkMode: n1}}}
    fixed: {set: {NetworkingConfig: {EndpointsConfig: {n1: {IPAMConfig: {IPv4Address: 10.77.0.20}}}}}}
  observe:
    - exec app ip route | tr . -; echo ${/networks/n1#/IPAM/Config/0/Subnet}
