# Lists and inspections between the changes show where the engines' states part.
# A name such as c1 would also be the prefix of some ids.
words:
  container: [p1, p2, p3]
  other_container: [p1, p2, p3]
  network: [n1, n2]
  any_network: [n1, n2, bridge]
  volume: [v1, v2]
  image: ["app:1", "app:2", "other:1"]
  other_image: ["app:1", "app:2", "other:1"]
  any_image: [base, "app:1", "app:2", "other:1"]
  service: [s1, s2]
  secret: [k1, k2]
  overlay: [o1, o2]
  switch: ["0", "1"]
  team: [blue, red]
  settings:
    - "{}"
    - '{"Labels":{"team":"<team>"}}'
    - '{"HostConfig":{"NetworkMode":"<network>"}}'
    - '{"HostConfig":{"Binds":["<volume>:/data"]}}'
    - '{"Volumes":{"/data":{}}}'
    - '{"HostConfig":{"VolumesFrom":["<other_container>"]}}'
    - '{"HostConfig":{"RestartPolicy":{"Name":"unless-stopped"}}}'
    - '{"ExposedPorts":{"80/tcp":{}},"HostConfig":{"PortBindings":{"80/tcp":[{"HostPort":"8080"}]}}}'
  spec:
    - '"TaskTemplate":{"ContainerSpec":{"Image":"base","Env":["TEAM=<team>"]}}'
    - '"TaskTemplate":{"ContainerSpec":{"Image":"base"},"Networks":[{"Target":"<overlay>"}]}'
    - '"TaskTemplate":{"ContainerSpec":{"Image":"base"}},"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":808<switch>}]}'
    - '"TaskTemplate":{"ContainerSpec":{"Image":"base","Secrets":[{"SecretID":"${/secrets/<secret>#/ID}","SecretName":"<secret>","File":{"Name":"key","UID":"0","GID":"0","Mode":292}}]}}'
themes:
  - first: [run p1 <settings>, create p2 <settings>]
    steps:
      - create <container> <settings>
      - POST /containers/<container>/start
      - POST /containers/<container>/start
      - POST /containers/<container>/stop
      - POST /containers/<container>/kill
      - POST /containers/<container>/restart
      - POST /containers/<container>/pause
      - POST /containers/<container>/unpause
      - POST /containers/<container>/rename?name=<other_container>
      - 'POST /containers/<container>/update {"CpuShares":51<switch>}'
      - DELETE /containers/<container>?force=<switch>&v=1
      - exec <container> cat /data/sub/file
      - 'PUT /containers/<container>/archive?path=/data @files {"<team>":"text"}'
      - GET /containers/<container>/changes
      - GET /containers/<container>/json
      - GET /containers/json?all=<switch>
      - POST /containers/prune
      - DELETE /volumes/<volume>
    last: ["GET /containers/json?all=1", GET /volumes]
  - first: ['POST /networks/create {"Name":"n1"}', run p1 <settings>, create p2 <settings>]
    steps:
      - 'POST /networks/create {"Name":"<network>","Labels":{"team":"<team>"}}'
      - 'POST /networks/<any_network>/connect {"Container":"<container>","EndpointConfig":{}}'
      - 'POST /networks/<network>/connect {"Container":"<container>","EndpointConfig":{"Aliases":["<team>"]}}'
      - 'POST /networks/<any_network>/disconnect {"Container":"<container>"}'
      - DELETE /networks/<network>
      - POST /networks/prune
      - GET /networks/<any_network>
      - 'GET /networks?filters={"dangling":["<switch>"]}'
      - 'POST /volumes/create {"Name":"<volume>","Labels":{"team":"<team>"}}'
      - DELETE /volumes/<volume>?force=<switch>
      - 'POST /volumes/prune?filters={"all":["<switch>"]}'
      - 'GET /volumes?filters={"dangling":["<switch>"]}'
      - create <container> <settings>
      - POST /containers/<container>/start
      - POST /containers/<container>/stop
      - DELETE /containers/<container>?force=1&v=<switch>
      - GET /containers/<container>/json
    last: ["GET /containers/json?all=1", GET /networks, GET /volumes]
  - first: ['POST /build?t=app:1 @files {"Dockerfile":"FROM base\nLABEL team=blue"}', create p1]
    steps:
      - 'POST /build?t=<image> @files {"Dockerfile":"FROM <any_image>\nLABEL team=<team>\nENV A=<switch>"}'
      - 'POST /images/create?fromSrc=-&repo=<image> @files {"file":"<team>"}'
      - POST /images/<image>/tag?repo=<other_image>
      - POST /commit?container=<container>&repo=<image>
      - DELETE /images/<image>?force=<switch>
      - DELETE /images/${/images/<image>/json#/Id}?force=<switch>
      - 'POST /images/prune?filters={"dangling":["<switch>"],"label":["team"]}'
      - 'create <container> {"Image":"<any_image>","Cmd":["true"]}'
      - DELETE /containers/<container>
      - GET /images/json?all=<switch>
      - GET /images/<image>/history
      - 'GET /containers/json?all=1&filters={"ancestor":["<any_image>"]}'
    last: ["GET /containers/json?all=1", GET /images/json]
  - swarm: shared
    first: ['POST /networks/create {"Name":"o1","Driver":"overlay"}', 'POST /secrets/create {"Name":"k1","Data":"eA=="}']
    steps:
      - 'POST /services/create {"Name":"<service>","Mode":{"Replicated":{"Replicas":0}},<spec>}'
      - 'POST /services/create {"Name":"<service>","Mode":{"Replicated":{"Replicas":0}},<spec>}'
      - 'POST /services/<service>/update?version=${/services/<service>#/Version/Index} {"Name":"<service>","Mode":{"Replicated":{"Replicas":0}},<spec>}'
      - DELETE /services/<service>
      - GET /services/<service>
      - GET /services?status=1
      - 'POST /secrets/create {"Name":"<secret>","Data":"eA=="}'
      - DELETE /secrets/<secret>
      - 'POST /networks/create {"Name":"<overlay>","Driver":"overlay"}'
      - DELETE /networks/<overlay>
    last: [GET /services, GET /secrets]
