outside_a_swarm:
  steps: [GET /swarm, GET /nodes, GET /services, GET /tasks, GET /secrets, GET /configs, POST /swarm/leave]
attachable_overlay:
  swarm: shared
  steps:
    - 'POST /networks/create {"Name":"n1","Driver":"overlay","Attachable":true,"IPAM":{"Options":{"team":"blue"}}}'
    - 'run c1 {"HostConfig":{"NetworkMode":"n1"}}'
    - GET /containers/c1/json
    - GET /containers/json
    - 'POST /networks/n1/connect {"Container":"c1"}'
container_of_a_task:
  swarm: shared
  steps:
    - 'POST /networks/create {"Name":"n1","Driver":"overlay"}'
    - 'POST /services/create {"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"base","Mounts":[{"Type":"tmpfs","Target":"/mnt"}]},"Networks":[{"Target":"n1"}]}}'
    - tasks web
    - GET /containers/${/containers/json#/0/Id}/json
    - GET /tasks
    - DELETE /networks/n1
bridge_with_the_scope_swarm:
  swarm: shared
  steps: ['POST /networks/create {"Name":"n1","Driver":"bridge","Scope":"swarm"}']
endpoint_of_a_service:
  swarm: shared
  steps:
    - 'POST /networks/create {"Name":"n1","Driver":"overlay"}'
    - 'POST /services/create {"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"base","Args":["sleep","1000"],"HealthCheck":{"Test":["CMD","true"],"Interval":200000000}},"Networks":[{"Target":"n1"}]},"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":8090},{"TargetPort":81}]}}'
    - tasks web
    - GET /services/web
interface_prefix_of_an_overlay:
  swarm: shared
  steps:
    - 'POST /networks/create {"Name":"n1","Driver":"overlay","Attachable":true,"Options":{"com.docker.network.container_iface_prefix":"ov"}}'
    - 'run c1 {"HostConfig":{"NetworkMode":"n1"}}'
    - exec c1 ls /sys/class/net
ingress_is_no_builtin_network:
  swarm: shared
  steps: ['GET /networks?filters={"type":["builtin"]}']
events_of_a_swarm:
  swarm: own
  steps:
    - 'POST /secrets/create {"Name":"key","Data":"YQ=="}'
    - 'POST /configs/create {"Name":"key","Data":"YQ=="}'
    - 'POST /services/create {"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"base"}},"Mode":{"Replicated":{"Replicas":0}}}'
    - 'await /events?since=${start}&until=${now}&filters={"type":["secret"],"event":["create"]}#/Action "create"'
    - 'await /events?since=${start}&until=${now}&filters={"type":["config"],"event":["create"]}#/Action "create"'
    - 'await /events?since=${start}&until=${now}&filters={"type":["service"],"event":["create"]}#/Action "create"'
    - DELETE /services/web
    - DELETE /secrets/key
    - DELETE /configs/key
    - 'await /events?since=${start}&until=${now}&filters={"type":["secret"],"event":["remove"]}#/Action "remove"'
    - 'await /events?since=${start}&until=${now}&filters={"type":["config"],"event":["remove"]}#/Action "remove"'
    - 'await /events?since=${start}&until=${now}&filters={"type":["service"],"event":["remove"]}#/Action "remove"'
