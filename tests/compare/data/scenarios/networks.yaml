published_port_on_an_internal_network:
  steps:
    - 'POST /networks/create {"Name":"n1","Internal":true}'
    - 'run c1 {"ExposedPorts":{"80/tcp":{}},"HostConfig":{"NetworkMode":"n1","PortBindings":{"80/tcp":[{"HostPort":"8080"}]}}}'
    - GET /containers/json
    - 'POST /networks/bridge/connect {"Container":"c1"}'
    - GET /containers/json
    - 'POST /networks/bridge/disconnect {"Container":"c1"}'
    - GET /containers/json
interface_name_in_use:
  steps:
    - 'POST /networks/create {"Name":"n1"}'
    - run c1
    - 'POST /networks/n1/connect {"Container":"c1","EndpointConfig":{"DriverOpts":{"com.docker.network.endpoint.ifname":"eth0"}}}'
gateway_priority:
  steps:
    - 'POST /networks/create {"Name":"n1","IPAM":{"Config":[{"Subnet":"10.77.0.0/24"}]}}'
    - run c1
    - 'POST /networks/n1/connect {"Container":"c1","EndpointConfig":{"GwPriority":50}}'
    - exec c1 ip route | grep default
    - 'POST /networks/n1/disconnect {"Container":"c1"}'
    - exec c1 ip route | grep default
network_that_is_created_later:
  steps:
    - 'create c1 {"HostConfig":{"NetworkMode":"n1"}}'
    - POST /containers/c1/start
    - 'POST /networks/create {"Name":"n1"}'
    - POST /containers/c1/start
    - GET /containers/json
network_without_a_gateway:
  steps:
    - 'POST /networks/create {"Name":"n1","Internal":true,"IPAM":{"Config":[{"Subnet":"10.73.0.0/31"}]},"Options":{"com.docker.network.bridge.inhibit_ipv4":"true"}}'
    - 'run c1 {"HostConfig":{"NetworkMode":"n1"}}'
    - 'run c2 {"HostConfig":{"NetworkMode":"n1"}}'
    - GET /networks/n1
reconnection_to_none:
  steps:
    - 'create c1 {"HostConfig":{"NetworkMode":"none"}}'
    - 'POST /networks/none/disconnect {"Container":"c1","Force":true}'
    - 'POST /networks/none/connect {"Container":"c1"}'
    - POST /containers/c1/start
    - GET /containers/json
names:
  steps:
    - 'POST /networks/create {"Name":"n1","IPAM":{"Config":[{"Subnet":"10.77.0.0/24"}]}}'
    - 'run c1 {"Hostname":"own","HostConfig":{"NetworkMode":"n1"},"NetworkingConfig":{"EndpointsConfig":{"n1":{"Aliases":["web"]}}}}'
    - 'run c2 {"HostConfig":{"NetworkMode":"n1","Links":["c1:linked"]}}'
    - POST /containers/c1/rename?name=c3
    - exec c2 for name in c1 c3 c3.n1 WEB own; do ping -c1 -W1 $name 2>&1 | head -1; done
two_networks_of_an_old_client:
  steps:
    - 'POST /networks/create {"Name":"n1"}'
    - 'v43 POST /containers/create?name=c1 {"Image":"base","NetworkingConfig":{"EndpointsConfig":{"n1":{},"bridge":{}}}}'
