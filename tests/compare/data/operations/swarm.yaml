NodeList:
  swarm: shared
  usual:
    filters.id: ["${/nodes#/0/ID}"]
    filters.label: [team]
    filters.membership: [accepted, pending]
    filters.name: [machine, mach]
    filters.node.label: [team]
    filters.role: [manager, worker]
NodeInspect: {swarm: shared, targets: [machine]}
NodeDelete: {swarm: shared, targets: [machine]}
NodeUpdate:
  swarm: shared
  setup: &plain_node ['POST /nodes/${/nodes#/0/ID}/update?version=${/nodes#/0/Version/Index} {"Role":"manager","Availability":"active"}']
  targets: ["${/nodes#/0/ID}"]
  query: {version: "${/nodes#/0/Version/Index}"}
  body: {Role: manager, Availability: active}
  then: [GET /nodes, 'POST /nodes/${/nodes#/0/ID}/update?version=${/nodes#/0/Version/Index} {"Role":"manager","Availability":"active"}']
  usual: {version: [1], Name: [first], Labels: [{team: blue}]}
SwarmInspect: {swarm: shared}
SwarmUnlockkey: {swarm: shared}
SwarmUnlock: {swarm: shared, body: {UnlockKey: SWMKEY-1-wrong}, usual: {UnlockKey: [SWMKEY-1-other]}}
SwarmLeave: {swarm: own}
SwarmInit:
  body: {ListenAddr: "0.0.0.0:2377", AdvertiseAddr: 127.0.0.1}
  then: [GET /swarm]
  usual:
    ListenAddr: [127.0.0.1]
    AdvertiseAddr: ["127.0.0.1:2400"]
    DataPathAddr: [127.0.0.1]
    DataPathPort: [7789]
    DefaultAddrPool: [[10.76.0.0/16]]
    SubnetSize: [26]
  context: {SubnetSize: {body: {DefaultAddrPool: [10.76.0.0/16]}}}
  skip: {Spec: SwarmUpdate tries the same fields}
SwarmJoin:
  # With a manager's address, Docker tries for 20 s.
  body: {ListenAddr: "0.0.0.0:2377", RemoteAddrs: [], JoinToken: ""}
  usual:
    ListenAddr: [127.0.0.1]
    AdvertiseAddr: [eth0]
    DataPathAddr: [eth0]
    RemoteAddrs: [["127.0.0.1:9"], ["[::1]"]]
    JoinToken: [SWMTKN-1-wrong]
SwarmUpdate:
  swarm: own
  query: {version: "${/swarm#/Version/Index}"}
  body:
    Name: default
    Orchestration: {TaskHistoryRetentionLimit: 5}
    Raft: {SnapshotInterval: 10000, KeepOldSnapshots: 0, LogEntriesForSlowFollowers: 500, ElectionTick: 10, HeartbeatTick: 1}
    Dispatcher: {HeartbeatPeriod: 5000000000}
    CAConfig: {NodeCertExpiry: 7776000000000000}
  then: [GET /swarm]
  usual:
    version: [1]
    Name: [other]
    Labels: [{team: blue}]
    Orchestration.TaskHistoryRetentionLimit: [2]
    Raft.SnapshotInterval: [500]
    Raft.KeepOldSnapshots: [2]
    Raft.LogEntriesForSlowFollowers: [100]
    Raft.ElectionTick: [20]
    Raft.HeartbeatTick: [2]
    Dispatcher.HeartbeatPeriod: [10000000000]
    CAConfig.NodeCertExpiry: [36000000000000]
    CAConfig.ExternalCAs[].URL: ["https://127.0.0.1:9/sign"]
    CAConfig.ExternalCAs[].Options: [{a: b}]
    TaskDefaults.LogDriver.Name: [local]
    TaskDefaults.LogDriver.Options: [{max-size: 1m}]
  context:
    CAConfig.ExternalCAs: {body: {CAConfig: {ExternalCAs: [{Protocol: cfssl, URL: "https://127.0.0.1:9"}]}}}
  skip:
    CAConfig.ExternalCAs[].CACert: &rotation it starts a rotation of the root certificate
    CAConfig.SigningCA: *rotation
    CAConfig.ForceRotate: *rotation
SecretList:
  swarm: shared
  setup: &secrets ['POST /secrets/create {"Name":"key","Data":"eA==","Labels":{"team":"blue"}}', 'POST /secrets/create {"Name":"keys","Data":"eA=="}']
  usual: {filters.id: ["${/secrets/key#/ID}"], filters.label: [team, team=red], filters.name: [ke, key], filters.names: [ke, key]}
SecretInspect: {swarm: shared, setup: *secrets, targets: [key]}
SecretDelete: {swarm: shared, setup: *secrets, targets: [key]}
SecretCreate:
  swarm: shared
  body: {Name: key, Data: eA==}
  then: [GET /secrets]
  usual: &secret_fields
    Name: [a.b-c]
    Labels: [{team: blue}]
    Data: [eQ==]
    Templating.Name: [golang]
    Templating.Options: [{a: b}]
  skip: {Driver: skep does not have it}
SecretUpdate:
  swarm: shared
  setup: *secrets
  targets: [key]
  query: {version: "${/secrets/key#/Version/Index}"}
  body: {Name: key}
  then: [GET /secrets]
  usual: {<<: *secret_fields, version: [1]}
  skip: {Driver: skep does not have it}
ConfigList:
  swarm: shared
  setup: &configs ['POST /configs/create {"Name":"key","Data":"eA==","Labels":{"team":"blue"}}', 'POST /configs/create {"Name":"keys","Data":"eA=="}']
  usual: {filters.id: ["${/configs/key#/ID}"], filters.label: [team, team=red], filters.name: [ke, key], filters.names: [ke, key]}
ConfigInspect: {swarm: shared, setup: *configs, targets: [key]}
ConfigDelete: {swarm: shared, setup: *configs, targets: [key]}
ConfigCreate: {swarm: shared, body: {Name: key, Data: eA==}, then: [GET /configs], usual: *secret_fields}
ConfigUpdate:
  swarm: shared
  setup: *configs
  targets: [key]
  query: {version: "${/configs/key#/Version/Index}"}
  body: {Name: key}
  then: [GET /configs]
  usual: {<<: *secret_fields, version: [1]}
