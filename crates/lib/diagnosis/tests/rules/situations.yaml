# Namespace `a` has the pod `p` of the Deployment `web`, and the working Service `db` on port 5432.
#
# alarm, note   Parts of the first finding, separated by ` … `. Only `alarm` may need attention.
# quiet         Describes a situation that must raise no alarm.
# never         Text that no finding may have.
# ask, to       The object to diagnose, if it is not `p`, and the destination of a trace from it.
# state         Of the container of `p`: crashed (the default), ready, unready or init.
# log, probe_output, listens   What the node reports.
# container, status, pod       Merge patches for the container, its status and the pod.
# created       The object that the history shows as just created.
# objects       Further objects, or merge patches for those above.
situations:
# Programs and arguments
- {alarm: WrongArchitecture, log: "exec /app: exec format error"}
- {alarm: "InterpreterNotFound … shebang", log: "exec /run.sh: exec format error"}
- {alarm: "InterpreterNotFound … CRLF", log: "sh: set: \r: not found"}
- alarm: "the interpreter /bin/bash"
  log: "exec /etc/app/run.sh: no such file or directory"
  container: &mounted {volumeMounts: [{name: v, mountPath: /etc/app}]}
  pod: &config {spec: {volumes: [{name: v, configMap: {name: m}}]}}
  objects: {ConfigMap/a/m: {data: {run.sh: "#!/bin/bash\n"}}}
- alarm: 'from the key "run.sh" of ConfigMap "m", has Windows line ends'
  log: "sleep: invalid number '9'"
  container: {command: [sh, /etc/app/run.sh], volumeMounts: [{name: v, mountPath: /etc/app}]}
  pod: *config
  objects: {ConfigMap/a/m: {data: {run.sh: "sleep 9\r\n"}}}
- alarm: '"curl" does not exist in its image'
  log: "/etc/app/run.sh: line 3: curl: not found"
  container: *mounted
  pod: *config
  objects: {ConfigMap/a/m: {data: {run.sh: curl}}}
- {alarm: "is not in PATH=/opt", log: "sh: ls: not found", container: {env: [{name: PATH, value: /opt}]}}
- {alarm: "workingDir /srv", log: "sh: ./run: not found", container: {workingDir: /srv}}
- alarm: 'defaultMode is 0644 … "defaultMode":493'
  status: {state: {terminated: {exitCode: 128, reason: StartError, message: 'exec: "/etc/app/run": permission denied'}}}
  container: *mounted
  pod: *config
- alarm: "no ENTRYPOINT"
  status: {state: {terminated: {exitCode: 128, reason: StartError, message: 'exec: "--port": not found'}}}
  container: {args: [--port]}
- alarm: 'is one string … "args":["sleep","9"]'
  status: {state: {terminated: {exitCode: 128, reason: StartError, message: 'exec: "sleep 9": not found'}}}
  container: {args: [sleep 9]}
- {alarm: 'runs only "sleep" … "sleep 9"', log: "Usage: sleep N", container: {command: [sh, -c, sleep, "9"]}}
- {alarm: "without -c", log: "sh: can't open 'sleep 9': No such file", container: {command: [sh], args: [sleep 9]}}
- {alarm: 'gets "&&" as a plain argument', status: {state: {terminated: {exitCode: 0}}}, container: {command: [echo, a, "&&", b]}}
- {alarm: 'as one argument … ["--port","80"]', log: "unknown flag: --port 80", container: {args: [--port 80]}}
- {quiet: A script with a name, state: ready, container: {command: [sh, -c, exec app, app]}}
- {quiet: A script with parameters, state: ready, container: {command: [sh, -c, "run $0", x]}}

# Variables
- {alarm: "VariableMissing … DATABASE_URL … Set DATABASE_URL", log: "KeyError: 'DATABASE_URL'"}
- {alarm: "variable TOKEN, which is empty", log: "sh: TOKEN: parameter not set or null", container: {env: [{name: TOKEN}]}}
- alarm: "it has db-host, from the key"
  log: DB_HOST is required
  container: {envFrom: [{configMapRef: {name: m}}]}
  objects: {ConfigMap/a/m: {data: {db-host: db}}}
- alarm: Remove the prefix APP_
  log: DB_HOST is required
  container: {envFrom: [{prefix: APP_, configMapRef: {name: m}}]}
  objects: {ConfigMap/a/m: {data: {DB_HOST: db}}}
- alarm: 'SecretKeyNotFound … Did you mean "token"'
  never: hunter2
  log: API_TOKEN is required
  container: {env: [{name: API_TOKEN, valueFrom: {secretKeyRef: {name: s, key: tokn, optional: true}}}]}
  objects: {Secret/a/s: {data: {token: aHVudGVyMg==}}}
- {alarm: ConfigMapNotFound, log: DB_HOST is required, container: {envFrom: [{configMapRef: {name: m, optional: true}}]}}
- {alarm: "expands only $(DB)", log: "cannot resolve ${DB}: no such host", container: {env: [{name: URL, value: "${DB}"}]}}
- {alarm: "$PORT in its arguments", log: "invalid port $PORT", container: {command: [serve, $PORT]}}
- {alarm: "does not define HSOT … Did you mean HOST", log: "bad address '$(HSOT)'", container: {env: [{name: HOST, value: db}], args: [$(HSOT)]}}
- {alarm: "defined after it", state: ready, container: {env: [{name: URL, value: $(HOST)}, {name: HOST, value: db}]}}
- {quiet: A reference to an earlier variable, state: ready, container: {env: [{name: HOST, value: db}, {name: URL, value: $(HOST)}]}}
- {alarm: "ServiceLinkConflict … DB_PORT", log: "invalid port tcp://10.96.0.7:5432"}
- alarm: SecretEndsWithNewline
  never: hunter2
  log: password authentication failed
  container: &secrets {envFrom: [{secretRef: {name: s}}]}
  objects: {Secret/a/s: {data: {P: aHVudGVyMgo=}}}
- {alarm: SecretEncodedTwice, never: aHVudGVy, log: WRONGPASS, container: *secrets, objects: {Secret/a/s: {data: {P: YUhWdWRHVnlNZz09}}}}
- {alarm: "CrashLoop … Correct P, which the key", never: hunter2, log: P is invalid, container: *secrets, objects: {Secret/a/s: {data: {P: aHVudGVyMg==}}}}
- {alarm: 'Correct PORT, which env sets to "eighty"', log: invalid port eighty, container: {env: [{name: PORT, value: eighty}]}}
- {note: VariableOverridden, state: ready, container: {env: [{name: A, value: a}, {name: A, value: b}]}}
- note: "StaleConfiguration … rollout restart"
  state: ready
  container: {envFrom: [{configMapRef: {name: m}}]}
  objects: {ConfigMap/a/m: {data: {A: a}, metadata: {managedFields: [{time: "2027-01-15T07:59:00Z", fieldsV1: {"f:data": {}}}]}}}
- alarm: 'SecretNotFound … Did you mean the ConfigMap "s"'
  container: *secrets
  pod: {status: {phase: Pending}}
  objects: {ConfigMap/a/s: {}}

# Files
- alarm: 'SubPathNotFound … "subPath":"app.yaml"'
  log: "cat: read error: Is a directory"
  container: {volumeMounts: [{name: v, mountPath: /etc/app.yaml, subPath: app.yml}]}
  pod: *config
  objects: &file {ConfigMap/a/m: {data: {app.yaml: "url: http://cache:80"}}}
- alarm: MountedAsDirectory
  log: "read /etc/app.yaml: is a directory"
  container: {volumeMounts: [{name: v, mountPath: /etc/app.yaml}]}
  pod: *config
  objects: *file
- alarm: "FailedMount … the image has a file there"
  status: {state: {terminated: {exitCode: 128, reason: StartError, message: 'mounting to rootfs at "/etc/app": not a directory'}}}
  container: *mounted
  pod: *config
- {alarm: is mounted at /etc/app/app.yaml, log: "open /config/app.yaml: no such file", container: *mounted, pod: *config, objects: *file}
- {alarm: 'calls it "app.yaml"', log: "open /etc/app/app.yml: no such file", container: *mounted, pod: *config, objects: *file}
- {alarm: "hides the image's files", log: "open /etc/app/mime: no such file", container: *mounted, pod: *config, objects: *file}
- {alarm: 'volumeMounts lack the volume "v"', log: "open /etc/app/app.yaml: no such file", pod: *config, objects: *file}
- {alarm: "CrashLoop … Correct /etc/app/app.yaml", log: "syntax error in app.yaml", container: *mounted, pod: *config, objects: *file}
- {alarm: "its workingDir /tmp", log: "cat: can't open 'app.yaml': No such file", container: {workingDir: /tmp}}
- {alarm: always read-only, log: "open /etc/app/x: read-only file system", container: *mounted, pod: *config}
- alarm: Mount an emptyDir at /var/cache/nginx
  log: 'mkdir() "/var/cache/nginx/temp" failed (30: Read-only file system)'
  container: {securityContext: {readOnlyRootFilesystem: true}}
- {alarm: securityContext.sysctls, log: "can't create /proc/sys/vm/x: Read-only file system"}
- {alarm: "VolumeFull … sizeLimit is 1Mi", log: No space left on device, container: *mounted, pod: {spec: {volumes: [{name: v, emptyDir: {sizeLimit: 1Mi}}]}}}
- {alarm: "VolumeFull … 64Mi", log: "could not resize shared memory: No space left on device"}
- alarm: 'PersistentVolumeClaim "data", which has 1Gi, is full'
  log: "write /etc/app/x: no space left on device"
  container: *mounted
  pod: &claim {spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}
  objects: {PersistentVolumeClaim/a/data: {status: {capacity: {storage: 1Gi}}}}
- {alarm: VolumeLocked, log: "FATAL: could not get lock", container: *mounted, pod: *claim, objects: {Pod/a/db-0: *claim}}
- {note: VolumeNotMounted, state: ready, pod: *claim}
- {alarm: VolumeNotEmpty, log: "error: it contains a lost+found directory"}

# Permissions
- {alarm: "FilePermissionDenied … in its image", log: "mkdir /data: permission denied"}
- {alarm: '"fsGroup":1000', log: "open /etc/app/x: permission denied", container: {securityContext: {runAsUser: 1000}, volumeMounts: [{name: v, mountPath: /etc/app}]}, pod: *claim}
- {alarm: fsGroup does not apply, log: "open /etc/app/x: permission denied", container: *mounted, pod: {spec: {volumes: [{name: v, hostPath: {path: /x}}]}}}
- {alarm: "capability CHOWN … drops ALL", never: "patch", log: "chown: /x: Operation not permitted", container: {securityContext: {capabilities: {drop: [ALL]}}}}
- {alarm: "PrivilegedPort … sysctls", log: "bind() to 0.0.0.0:80 failed (13: Permission denied)"}
- {alarm: PrivilegedPort, never: sysctls, log: "bind: permission denied", pod: {spec: {hostNetwork: true}}}
- {alarm: BindAddressNotAvailable, log: "bind: cannot assign requested address"}
- {alarm: "PortInUse … hostNetwork", log: "bind: address already in use", pod: {spec: {hostNetwork: true}}}
- {alarm: 'TokenNotMounted … ServiceAccount "default"', log: "open /var/run/secrets/kubernetes.io/serviceaccount/token: no such file"}

# A workload that its controller has not seen yet
- alarm: ConfigMapNotFound
  ask: Deployment.apps/a/new
  objects:
    Deployment.apps/a/new:
      metadata: {generation: 2}
      spec: {replicas: 0, selector: {}, template: {spec: {containers: [{name: c, envFrom: [{configMapRef: {name: m}}]}]}}}
      status: {observedGeneration: 1}

# RBAC
- {alarm: "no Role or ClusterRole grants that … RoleBinding", log: &denial 'User "system:serviceaccount:a:default" cannot list resource "pods" in API group "" in the namespace "a"'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot bind resource "clusterroles" in API group "" in the namespace "a"'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot create resource "pods/exec" in API group "" in the namespace "a"'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot list resource "secrets" in API group "" at the cluster scope'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot list resource "secrets" in API group "" in the namespace "a"'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot patch resource "namespaces" in API group "" in the namespace "a"'}
- {alarm: PermissionDenied, never: apply, log: 'User "system:serviceaccount:a:default" cannot delete resource "resourcequotas" in API group "" in the namespace "a"'}
- alarm: "has only the verbs list … can be forged"
  never: kubectl edit
  log: 'User "system:serviceaccount:a:default" cannot create resource "pods" in API group "" in the namespace "a"'
  objects: {RoleBinding.rbac.authorization.k8s.io/a/b: {roleRef: {kind: ClusterRole, name: view}, subjects: [{kind: ServiceAccount, name: default}]}}
- {alarm: CrashLoop, never: apply, log: 'User "system:serviceaccount:b:admin" cannot list resource "pods" in API group "" in the namespace "a"'}
- alarm: has only the verbs get
  log: *denial
  objects:
    Role.rbac.authorization.k8s.io/a/r: {rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
    RoleBinding.rbac.authorization.k8s.io/a/b: &binding {roleRef: {kind: Role, name: r}, subjects: [{kind: ServiceAccount, name: default}]}
- {alarm: 'refers to Role "r", which does not exist', log: *denial, objects: {RoleBinding.rbac.authorization.k8s.io/a/b: *binding}}
- {alarm: RoleNotFound, ask: RoleBinding.rbac.authorization.k8s.io/a/b, objects: {RoleBinding.rbac.authorization.k8s.io/a/b: *binding}}
- alarm: 'the subject of RoleBinding "b" is in namespace "other"'
  log: *denial
  objects:
    Role.rbac.authorization.k8s.io/a/r: &role {rules: [{apiGroups: [""], resources: [pods], verbs: [list]}]}
    RoleBinding.rbac.authorization.k8s.io/a/b: {roleRef: {kind: Role, name: r}, subjects: [{kind: ServiceAccount, name: default, namespace: other}]}
- alarm: sets no serviceAccountName
  log: *denial
  objects:
    ServiceAccount/a/app: {}
    Role.rbac.authorization.k8s.io/a/r: *role
    RoleBinding.rbac.authorization.k8s.io/a/b: {roleRef: {kind: Role, name: r}, subjects: [{kind: ServiceAccount, name: app}]}
- alarm: applies only in namespace "a"
  log: 'User "system:serviceaccount:a:default" cannot list resource "pods" in API group "" at the cluster scope'
  objects: &granted {Role.rbac.authorization.k8s.io/a/r: *role, RoleBinding.rbac.authorization.k8s.io/a/b: *binding}
- {quiet: A denial that has been fixed, never: PermissionDenied, state: ready, log: *denial, objects: *granted}

# Pods that do not stay
- alarm: "PodsEvicted … NoExecute"
  ask: StatefulSet.apps/a/s
  objects:
    StatefulSet.apps/a/s: {spec: {replicas: 1, selector: {}, template: {}}}
    Event/a/e: {involvedObject: {uid: s}, reason: BackOff, lastTimestamp: "2027-01-15T07:59:50Z"}

# An Event that a tenant has forged
- alarm: WebhookUnavailable
  never: ironclad delete
  ask: StatefulSet.apps/a/s
  objects:
    StatefulSet.apps/a/s: {spec: {replicas: 1, selector: {}, template: {}}}
    Event/a/e: {involvedObject: {uid: s}, reason: FailedCreate, message: 'failed calling webhook "policy.example"'}
    ValidatingWebhookConfiguration.admissionregistration.k8s.io//w: {webhooks: [{name: policy.example}]}

# Dependencies
- alarm: 'BlockedByNetworkPolicy … Ask the owner of namespace "b"'
  never: "command: Some"
  created: NetworkPolicy.networking.k8s.io/b/closed
  log: "dial tcp db.b:5432: i/o timeout"
  objects:
    Pod/b/db-0: {metadata: {labels: {app: db}}, status: {phase: Running, podIP: 10.1.0.4, conditions: [{type: Ready, status: "True"}]}}
    Service/b/db: {spec: {clusterIP: 10.96.0.8, selector: {app: db}, ports: [{port: 5432}]}}
    EndpointSlice.discovery.k8s.io/b/db:
      metadata: {labels: {kubernetes.io/service-name: db}}
      ports: [{port: 5432}]
      endpoints: [{addresses: [10.1.0.4], targetRef: {kind: Pod, name: db-0}}]
    NetworkPolicy.networking.k8s.io/b/closed: {spec: {podSelector: {}, policyTypes: [Ingress]}}
- alarm: 'Ask the owner of namespace "b"'
  never: kubectl create rolebinding
  container: {image: ironclad.internal/b/app:1}
  status: {state: {terminated: null, waiting: {reason: ErrImagePull, message: "403 Forbidden"}}}
- {alarm: 'NameInOtherNamespace … cache.b', log: "lookup cache on 10.96.0.10:53: no such host\nbye", objects: {Service/b/cache: {}}}
- {alarm: 'the Service is called "cache-svc"', log: "nc: bad address 'cache'", objects: {Service/a/cache-svc: {}, Service/b/cache: {}}}
- {alarm: ServiceNotFound, log: "getaddrinfo ENOTFOUND cache", objects: {Deployment.apps/a/cache: {}, Service/b/cache: {}}}
- {alarm: "the right form is db.a.svc.cluster.local", log: "nc: bad address 'db.svc.cluster.local'"}
- {alarm: "DNSPolicy … ClusterFirstWithHostNet", log: "nc: bad address 'db'", pod: {spec: {hostNetwork: true}}}
- {alarm: "ndots:1", log: "nc: bad address 'db.a'", pod: {spec: {dnsConfig: {options: [{name: ndots, value: "1"}]}}}}
- {alarm: "NameNotResolved … db.example.com", log: "nc: bad address 'db.example.com'", pod: {spec: {dnsPolicy: Default}}}
- {alarm: HostAliasOverridesService, to: "db:5432", pod: {spec: {hostAliases: [{ip: 10.0.0.1, hostnames: [db]}]}}}
- {quiet: A DNS alias, to: "my_db:5432", objects: {Service/a/db: {metadata: {annotations: {ironclad.io/dns-aliases: my_db}}}}}
- {quiet: An alias with its namespace, to: "my_db.a:5432", objects: &aliases {Service/a/db: {metadata: {annotations: {ironclad.io/dns-aliases: "my_db,db.main"}}}}}
- {quiet: An alias in full, to: "db.main.a.svc.cluster.local:5432", objects: *aliases}
- {quiet: An endpoint's address, to: "10-1-0-3.db.a:5432", objects: {Service/a/db: {spec: {clusterIP: None}}}}
- {alarm: 'PodHasNoDNSName … subdomain is ""', log: "nc: bad address 'db-0.db'"}
- {alarm: it is not headless, to: "db-0.db:5432", objects: {Pod/a/db-0: {spec: {subdomain: db}}}}
- {quiet: A pod's name, to: "db-0.db:5432", objects: {Pod/a/db-0: {spec: {subdomain: db}}, Service/a/db: {spec: {clusterIP: None}}}}
- alarm: BlockedByNetworkPolicy
  to: "db:5432"
  objects:
    EndpointSlice.discovery.k8s.io/a/db:
      endpoints: [{addresses: [10.1.0.3], targetRef: {kind: Pod, name: db-0}, conditions: {ready: true, serving: false}}]
    NetworkPolicy.networking.k8s.io/a/deny: {spec: {podSelector: {}, policyTypes: [Ingress]}}
- &published
  alarm: BlockedByNetworkPolicy
  never: Correct the podSelector
  to: "db:5432"
  created: NetworkPolicy.networking.k8s.io/a/allow
  objects:
    NetworkPolicy.networking.k8s.io/a/allow:
      spec: {podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {ironclad.io/traffic-from: nodes}}}]}]}
    NetworkPolicy.networking.k8s.io/a/deny: {spec: {podSelector: {}, policyTypes: [Ingress]}}
- {<<: *published, never: ironclad undo}
- alarm: "they wait for each other … publishNotReadyAddresses"
  log: "nc: bad address 'p.peers'"
  pod: {spec: {subdomain: peers}}
  objects: {Service/a/peers: {spec: {clusterIP: None, selector: {app: web}}}}
- {alarm: 'has no port 8080', log: "Get http://db:8080/: timed out"}
- alarm: has no port 3306
  log: "nc: can't connect to remote host (10.96.0.7): Connection refused"
  container: {envFrom: [{configMapRef: {name: m}}]}
  objects: {ConfigMap/a/m: {data: {DB_HOST: db, DB_PORT: "3306"}}}
- {alarm: 'Service "cache" does not exist', log: "cache: connection failed", container: *mounted, pod: *config, objects: *file}
- {alarm: has no port 80, container: {command: [sh, -c, "nc -z $HOST 80"], env: [{name: HOST, value: db}]}}
- {alarm: 'ConnectsToLocalhost … Service "db"', log: "Error: connect ECONNREFUSED 127.0.0.1:5432\n  at connect"}
- {alarm: "CrashLoop … bad config", log: "WARN tracing: connection refused 127.0.0.1:4317\nFATAL bad config"}
- alarm: blocks this egress traffic
  log: "dial tcp 10.96.0.7:5432: i/o timeout"
  objects: &deny {NetworkPolicy.networking.k8s.io/a/n: {spec: {policyTypes: [Egress]}}}
- {alarm: "EgressRestricted … 192.0.2.1:443", log: "dial tcp 192.0.2.1:443: i/o timeout", objects: *deny}
- {alarm: "EgressRestricted … api.example:443", log: "nc: timed out", container: {args: ["https://api.example"]}, objects: *deny}
- {alarm: CrashLoop, log: "error: invalid timeout", objects: *deny}
- alarm: ConnectionFailed
  log: "dial tcp 192.0.2.1:443: i/o timeout"
  objects: {NetworkPolicy.networking.k8s.io/a/n: {spec: {policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 192.0.2.0/24}}]}]}}}
- alarm: 'namespace "a" lacks the label name=a'
  to: "db:5432"
  objects:
    Namespace//a: {}
    NetworkPolicy.networking.k8s.io/a/n: {spec: {policyTypes: [Ingress], ingress: [{from: [{namespaceSelector: {matchLabels: {name: a}}}]}]}}
- {alarm: has no port 80, state: ready, log: "1 cannot connect to db:80\n2 cannot connect to db:80"}
- {note: has no port 80, state: ready, container: {args: ["http://db"]}}
- {note: ServiceNotFound, state: ready, log: "lookup otel: no such host\nlookup otel: no such host"}
- {quiet: An error that has passed, never: db, state: ready, log: "cannot connect to db:5432\ncannot connect to db:5432"}

# Init containers
- {alarm: has no port 80, state: init, container: {command: [sh, -c, "until nc -z db 80; do sleep 1; done"]}}
- {alarm: start only after the init containers, state: init, container: {command: [sh, -c, "until nc -z localhost 81; do sleep 1; done"]}}
- alarm: WaitsForItself
  state: init
  container: {command: [sh, -c, "until nc -z web 80; do sleep 1; done"]}
  objects: {Service/a/web: {spec: {selector: {app: web}, ports: [{port: 80}]}}}
- {alarm: is a server that never exits, state: init, listens: ["0.0.0.0:80"]}
- {quiet: A long migration, state: init, log: "table 6\ntable 7", container: {command: [sh, -c, "while migrate; do :; done"]}}

# Probes and memory
- {alarm: does not speak TLS, state: unready, probe_output: corrupt message, container: {readinessProbe: {httpGet: {port: 80, scheme: HTTPS}}}}
- {alarm: Its scheme is HTTPS, state: unready, probe_output: timed out, container: {readinessProbe: {httpGet: {port: 80, scheme: HTTPS}}}}
- {alarm: its host is localhost, state: unready, container: {readinessProbe: {httpGet: {port: 80, host: localhost}}}}
- {alarm: sends no credentials, state: unready, probe_output: "statuscode: 401", container: &http {readinessProbe: {httpGet: {port: 80}}}}
- {alarm: "returns 503, and it logs: ERROR no license", state: unready, probe_output: "statuscode: 503", log: ERROR no license, container: *http}
- {alarm: has no port 1, state: unready, probe_output: "statuscode: 503", log: "cannot connect to db:1", container: *http}
- {alarm: "but on 8080", state: unready, probe_output: connection refused, log: "cannot connect to db:1", listens: ["0.0.0.0:8080"], container: *http}
- {alarm: CPU limit of 5m, state: unready, probe_output: timed out, container: {readinessProbe: {httpGet: {port: 80}}, resources: {limits: {cpu: 5m}}}}
- {alarm: no gRPC health service, state: unready, probe_output: health rpc probe failed, container: {readinessProbe: {grpc: {port: 80}}}}
- alarm: until its postStart hook returns
  state: unready
  container: {lifecycle: {postStart: {}}}
  objects: {Event/a/e: {involvedObject: {uid: p}, reason: Created}}
- {alarm: needs a shell, state: unready, container: {readinessProbe: {exec: {command: [cat /ready]}}}}
- {alarm: 'it runs "curl"', state: unready, probe_output: "sh: curl: not found", container: {readinessProbe: {exec: {command: [sh, -c, curl]}}}}
- {alarm: "fails: no leader", state: unready, probe_output: no leader, container: {readinessProbe: {exec: {command: [check]}}}}
- alarm: raise the failureThreshold of 3
  container: {startupProbe: {tcpSocket: {port: 80}}}
  objects: {Event/a/kill: {involvedObject: {uid: p}, reason: Killing, message: "failed startup probe, will be restarted"}}
- alarm: "default of a LimitRange … Lower -Xmx1g … medium: Memory"
  status: {state: {terminated: {exitCode: 137, reason: OOMKilled}}}
  container: {args: [-Xmx1g], resources: {limits: {memory: 64Mi}}, volumeMounts: [{name: v, mountPath: /v}]}
  pod:
    metadata: {annotations: {kubernetes.io/limit-ranger: "LimitRanger plugin set: memory limit for container c"}}
    spec: {volumes: [{name: v, emptyDir: {medium: Memory}}]}
- note: ContainerCompleted
  state: ready
  status: {restartCount: 5, lastState: {terminated: {exitCode: 0, startedAt: "2027-01-15T07:50:00Z", finishedAt: "2027-01-15T07:55:00Z"}}}
- note: ContainerCompleted
  status: {state: {terminated: {exitCode: 0, startedAt: "2027-01-15T07:50:00Z", finishedAt: "2027-01-15T07:55:00Z"}}}
- alarm: ContainerCompleted
  container: {ports: [{containerPort: 80}]}
  status: {state: {terminated: {exitCode: 0, startedAt: "2027-01-15T07:50:00Z", finishedAt: "2027-01-15T07:55:00Z"}}}
- note: ContainerCompleted
  pod: {metadata: {annotations: {ironclad.io/image-id: a}}}
  status: {state: {terminated: {exitCode: 0}}}

# Images, scheduling and storage
- alarm: imagePullPolicy is Always
  status: {state: {terminated: null, waiting: {reason: ErrImagePull, message: dial tcp}}}
  container: {image: "app:1", imagePullPolicy: Always}
  objects: {Node//n1: {status: {images: [{names: ["docker.io/library/app:1"]}]}}}
- alarm: "node affinity (disk In ssd)"
  pod:
    spec: {nodeName: "", affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: In, values: [ssd]}]}]}}}}
    status: {conditions: [{type: PodScheduled, status: "False", message: "node affinity/selector"}]}
- alarm: "VolumeNodeNotFound … host=gone"
  pod: {spec: {nodeName: "", volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}, status: {conditions: [{type: PodScheduled, status: "False"}]}}
  objects:
    PersistentVolumeClaim/a/data: {spec: {volumeName: v}, status: {phase: Bound}}
    PersistentVolume//v: {spec: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: host, operator: In, values: [gone]}]}]}}}}
- alarm: "ExpansionFailed … no room"
  ask: PersistentVolumeClaim/a/data
  objects: {PersistentVolumeClaim/a/data: {status: {phase: Bound, conditions: [{type: NodeResizeError, status: "True", message: no room}]}}}
- alarm: "is Released … reset the claimRef"
  ask: PersistentVolumeClaim/a/data
  objects:
    Namespace//a: {metadata: {creationTimestamp: "2026-01-01T00:00:00Z"}}
    PersistentVolumeClaim/a/data: {}
    PersistentVolume//v: &released {spec: {claimRef: {namespace: a, name: data, uid: old}}, status: {phase: Released, lastPhaseTransitionTime: "2026-02-01T00:00:00Z"}}
- alarm: is Released
  never: claimRef
  ask: PersistentVolumeClaim/a/data
  objects:
    Namespace//a: {metadata: {creationTimestamp: "2026-03-01T00:00:00Z"}}
    PersistentVolumeClaim/a/data: {}
    PersistentVolume//v: *released
- alarm: is Released
  never: claimRef
  ask: PersistentVolumeClaim/a/data
  objects: {PersistentVolumeClaim/a/data: {}, PersistentVolume//v: {spec: {claimRef: {namespace: b, name: data}}, status: {phase: Released}}}

# Services, policies and Ingresses
- {alarm: "only UDP … listen on TCP", ask: Service/a/db, listens: ["0.0.0.0:5432"], objects: {Service/a/db: {spec: {ports: [{port: 5432, protocol: UDP}]}}}}
- {quiet: A UDP server, ask: Service/a/db, listens: [], objects: {Service/a/db: {spec: {ports: [{port: 5432, protocol: UDP}]}}}}
- {alarm: declare as UDP, ask: Service/a/db, listens: [], objects: {Pod/a/db-0: {spec: {containers: [{ports: [{containerPort: 5432, protocol: UDP}]}]}}}}
- {alarm: ListensOnLoopback, ask: Pod/a/db-0, listens: ["127.0.0.1:5432"]}
- {note: NotListening, ask: Service/a/db, listens: [], objects: {Service/a/db: {spec: {clusterIP: None}}}}
- alarm: "LoadBalancerNotAnnounced … 192.0.2.9"
  ask: Service/a/db
  objects:
    Service/a/db: &balanced {spec: {type: LoadBalancer}, status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}}
    Node//n1: {metadata: {labels: {node.kubernetes.io/exclude-from-external-load-balancers: ""}}}
    Node//n2: &lost {status: {conditions: [{type: Ready, status: Unknown}]}}
- {quiet: An address that has left a lost node, ask: Service/a/db, objects: {Service/a/db: *balanced, Node//n2: *lost}}
- {quiet: The reserved address of the Ingresses, ask: Service/kube-system/ironclad-ingress, objects: {Service/kube-system/ironclad-ingress: *balanced}}
- {note: HeadlessServicePort, ask: Service/a/db, objects: {Service/a/db: {spec: {clusterIP: None, ports: [{port: 80, targetPort: 5432}]}}}}
- {note: "internalTrafficPolicy: Local", ask: Service/a/db, objects: {Service/a/db: {spec: {internalTrafficPolicy: Local}}}}
- {alarm: matched by name, ask: Service/a/db, objects: {Service/a/db: {spec: {selector: null, ports: [{name: sql, port: 5432}]}}}}
- {alarm: "must be a full name … db.a.svc.cluster.local", ask: Service/b/x, objects: {Service/b/x: {spec: {type: ExternalName, externalName: db.a}}}}
- {alarm: is an IP address, ask: Service/b/x, objects: {Service/b/x: {spec: {type: ExternalName, externalName: 10.0.0.1}}}}
- {quiet: A name outside the cluster, ask: Service/a/x, objects: {Service/a/x: {spec: {type: ExternalName, externalName: db.example.com}}}}
- note: only while CronJob "j" runs
  ask: Service/a/x
  objects: {Service/a/x: {spec: {selector: {app: j}}}, CronJob.batch/a/j: {spec: {jobTemplate: {spec: {template: {metadata: {labels: {app: j}}}}}}}}
- alarm: policies see its target port 5432
  ask: Service/a/db
  listens: ["0.0.0.0:5432"]
  objects:
    Service/a/db: {spec: {ports: [{port: 80, targetPort: 5432}]}}
    NetworkPolicy.networking.k8s.io/a/n: {spec: {policyTypes: [Ingress], ingress: [{ports: [{port: 80}]}]}}
- {note: No pod may connect, ask: Service/a/db, listens: ["0.0.0.0:5432"], objects: {NetworkPolicy.networking.k8s.io/a/n: {spec: {policyTypes: [Ingress]}}}}
- {alarm: Did you mean app=web, ask: NetworkPolicy.networking.k8s.io/a/n, objects: {NetworkPolicy.networking.k8s.io/a/n: {spec: {podSelector: {matchLabels: {app: wbe}}}}}}
- {note: matches no pod, ask: PodDisruptionBudget.policy/a/b, objects: {PodDisruptionBudget.policy/a/b: {spec: {selector: {matchLabels: {app: future}}}}}}
- alarm: TLSHostMismatch
  ask: Ingress.networking.k8s.io/a/i
  objects: {Ingress.networking.k8s.io/a/i: {spec: {tls: [{hosts: [a.test]}], rules: [{host: b.test}]}, status: &served {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}}}
- alarm: "is not valid for a.test. Its DNS names: old.test"
  ask: Ingress.networking.k8s.io/a/i
  objects:
    Ingress.networking.k8s.io/a/i: {spec: {tls: [{hosts: [old.test, a.test], secretName: s}]}, status: *served}
    Secret/a/s: {data: {tls.key: "", tls.crt: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJrRENDQVRhZ0F3SUJBZ0lVTUx1YWZpbzFmTjRDalVmV2JNclhuMTNQWnkwd0NnWUlLb1pJemowRUF3SXcKRXpFUk1BOEdBMVVFQXd3SWIyeGtMblJsYzNRd0hoY05Nall4TWpNeE1Ua3dOalV3V2hjTk1qY3hNREkzTVRrdwpOalV3V2pBVE1SRXdEd1lEVlFRRERBaHZiR1F1ZEdWemREQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VICkEwSUFCRHJyVmpGZG90NVdzK2ZoZWE4enoyMEtYaWhZU0x4c2psaExvdEJ3bG9ZR0ZDNVR1cG1DVzhIVWRDL1YKaFlENkxtYlp4Q3J2cVhlM2d1QXdiK3NsUDlXamFEQm1NQjBHQTFVZERnUVdCQlFSY3Frei92dnVseFcrNlRFMQp1OVJ0YmZPeXp6QWZCZ05WSFNNRUdEQVdnQlFSY3Frei92dnVseFcrNlRFMXU5UnRiZk95enpBUEJnTlZIUk1CCkFmOEVCVEFEQVFIL01CTUdBMVVkRVFRTU1BcUNDRzlzWkM1MFpYTjBNQW9HQ0NxR1NNNDlCQU1DQTBnQU1FVUMKSVFDTE9ZRWRnY1NxVE5Pci9iYmh3anRnQ081d0tteDV0L1dESGV4MnF0VGtzQUlnSTdLNEg4WCtLY2tncU1zWAppcUhNVm95ZmIwQndWSW1FK3RZbDJlc1lCaWs9Ci0tLS0tRU5EIENFUlRJRklDQVRFLS0tLS0K}}
- quiet: A wildcard certificate
  ask: Ingress.networking.k8s.io/a/i
  objects: {Ingress.networking.k8s.io/a/i: {spec: {tls: [{hosts: ["*.test"]}], rules: [{host: b.test}]}, status: *served}}
- quiet: The canary of an Ingress with a regular expression
  ask: Ingress.networking.k8s.io/a/i
  objects:
    Ingress.networking.k8s.io/a/i:
      metadata: {annotations: {nginx.ingress.kubernetes.io/canary: "true"}}
      spec: {rules: [{http: {paths: [{path: /api/.*, pathType: Prefix, backend: {}}]}}]}
      status: *served
- alarm: is matched literally
  ask: Ingress.networking.k8s.io/a/i
  objects: {Ingress.networking.k8s.io/a/i: {spec: {rules: [{http: {paths: [{path: /api/*, pathType: Prefix, backend: {}}]}}]}, status: *served}}
- alarm: NotListening
  ask: Ingress.networking.k8s.io/a/i
  listens: ["0.0.0.0:5432"]
  objects:
    Service/a/db: {spec: {ports: [{port: 5432}, {port: 81}]}}
    Ingress.networking.k8s.io/a/i: {spec: {defaultBackend: {service: {name: db, port: {number: 81}}}}, status: *served}

# Workloads
- alarm: To run it again
  pod: &once {metadata: {annotations: {ironclad.io/restart: "no"}}}
  status: {state: {waiting: null, terminated: {exitCode: 3}}}
- {quiet: A container that may finish has succeeded, pod: *once, status: {state: {waiting: null, terminated: {exitCode: 0}}}}
- {alarm: "(SysctlForbidden): forbidden sysctl", pod: {status: {phase: Failed, reason: SysctlForbidden, message: "Pod was rejected: forbidden sysctl"}}}
- alarm: has no port 80
  ask: Job.batch/a/j
  log: cannot connect to db:80
  objects: &deleted
    Job.batch/a/j: {spec: {template: {spec: {containers: [{name: c}]}}}, status: {conditions: [{type: Failed, status: "True"}]}}
    Event/a/e: {involvedObject: {uid: j}, reason: SuccessfulCreate, message: "Created pod: j-1"}
- {alarm: 'Container "c" failed: no 42', ask: Job.batch/a/j, log: no 42, objects: *deleted}
- alarm: its serviceName is "dbs"
  ask: StatefulSet.apps/a/s
  objects:
    Service/a/db: {spec: {clusterIP: None}}
    StatefulSet.apps/a/s: {spec: {serviceName: dbs, template: {metadata: {labels: {app: db}}}}, status: {observedGeneration: 1}}
- alarm: Did you mean disk=ssd
  ask: DaemonSet.apps/a/d
  objects:
    Node//n1: {metadata: {labels: {disk: ssd}}}
    DaemonSet.apps/a/d: {spec: {template: {spec: {nodeSelector: {disk: SSD}}}}, status: {observedGeneration: 1}}
- alarm: "Evicted … sizeLimit"
  ask: ReplicaSet.apps/a/r
  objects:
    ReplicaSet.apps/a/r: {spec: {replicas: 1}, status: {observedGeneration: 1, availableReplicas: 1}}
    Pod/a/db-0: {metadata: {ownerReferences: &replica [{apiVersion: apps/v1, kind: ReplicaSet, name: r, uid: r, controller: true}]}}
    Pod/a/e1: &evicted
      metadata: {creationTimestamp: "2027-01-15T07:55:00Z", ownerReferences: *replica}
      status: {phase: Failed, reason: Evicted, message: 'Usage of EmptyDir volume "v" exceeds the limit "1Mi". '}
    Pod/a/e2: *evicted
- {note: MinReadySeconds, ask: ReplicaSet.apps/a/r, objects: {ReplicaSet.apps/a/r: {spec: {replicas: 1, minReadySeconds: 900}, status: {observedGeneration: 1, readyReplicas: 1}}}}
- {note: in every minute of those hours, ask: CronJob.batch/a/j, objects: {CronJob.batch/a/j: {spec: {schedule: "* 2 * * *"}}}}
- note: ScaledToZero
  ask: HorizontalPodAutoscaler.autoscaling/a/h
  objects: {Deployment.apps/a/web: {spec: {replicas: 0}}, HorizontalPodAutoscaler.autoscaling/a/h: &scaler {spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}, metrics: [{type: External}]}}}
- alarm: MetricsAPINotInstalled
  ask: Deployment.apps/a/web
  state: ready
  objects: {Deployment.apps/a/web: {status: {observedGeneration: 1, availableReplicas: 1, updatedReplicas: 1}}, HorizontalPodAutoscaler.autoscaling/a/h: *scaler}
# Tunnels
- alarm: "TunnelUnavailable … has no tunnel to an API server … load balancer"
  ask: Node//n1
  objects: {Node//n1: {status: {conditions: [{type: Ready, status: "True"}, {type: TunnelUnavailable, status: "True", message: "no tunnel to https://192.0.2.2:6443"}]}}}
# Upgrades
- note: "Upgrading … is being upgraded … ironclad cluster upgrade"
  ask: Node//n1
  objects: {ClusterUpgrade.ironclad.io//cluster: {status: {phase: Installing, step: 1, hosts: [{name: n1, role: Worker, step: 1, from: a, to: b}]}}}
- quiet: The turn of another host
  never: Upgrading
  ask: Node//n1
  objects: {ClusterUpgrade.ironclad.io//cluster: {status: {phase: Installing, step: 1, hosts: [{name: n1, role: Worker, step: 2, from: a, to: b}]}}}
- alarm: "UpgradeFailed … has failed: n1: rolled back to 0.1.0 … --rollback"
  ask: Node//n1
  objects: {ClusterUpgrade.ironclad.io//cluster: {status: {phase: Failed, conditions: [
    {type: Succeeded, status: "False", reason: HostFailed, message: "n1: rolled back to 0.1.0", lastTransitionTime: "2026-01-01T00:00:00Z"}]}}}
- quiet: An upgrade whose failure was dismissed
  ask: Node//n1
  objects: {ClusterUpgrade.ironclad.io//cluster: {spec: {abort: true}, status: {phase: Failed}}}
# Ingresses that another one denies, without the controller's event
- alarm: "AccessControlUnsupported … admin … and for its hosts … haproxy.org/auth-type"
  ask: Ingress.networking.k8s.io/a/site
  objects:
    Ingress.networking.k8s.io/a/site: &site {spec: {rules: [{host: shop.example}]}, status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}}
    Ingress.networking.k8s.io/a/admin: {metadata: &foreign {annotations: {haproxy.org/auth-type: basic}}, spec: {rules: [{host: "*.example"}]}}
- quiet: Protected Ingresses of another host, class or namespace
  ask: Ingress.networking.k8s.io/a/site
  objects:
    Ingress.networking.k8s.io/a/site: *site
    Ingress.networking.k8s.io/a/host: {metadata: *foreign, spec: {rules: [{host: admin.example}]}}
    Ingress.networking.k8s.io/a/class: {metadata: *foreign, spec: {ingressClassName: haproxy, rules: [{}]}}
    Ingress.networking.k8s.io/b/namespace: {metadata: *foreign, spec: {rules: [{}]}}
# Restores
- alarm: "RestoreIncomplete … of namespace r is incomplete: no bucket … ironclad backup restore -n r --from p1 … ironclad delete"
  ask: Namespace//r
  objects:
    Namespace//r: {}
    NamespaceRestore.ironclad.io//first: &incomplete {spec: {namespace: r}, status: {phase: Finished, recoveryPoint: p1, conditions: [
      {type: Failed, status: "True", reason: Incomplete, message: no bucket, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
- alarm: RestoreIncomplete
  ask: Namespace//r
  objects: {Namespace//r: {}, VolumeRestore.ironclad.io/r/first: *incomplete}
- alarm: "RestoreFailed … pods of namespace r wait … no bucket … ironclad backup restore -n r --replace … ironclad delete"
  ask: Namespace//r
  objects:
    Namespace//r: {}
    NamespaceRestore.ironclad.io//recovery: {metadata: {labels: {ironclad.io/holds-pods: r}}, spec: {namespace: r}, status: &failed {phase: Finished, conditions: [
      {type: Failed, status: "True", reason: RequestFailed, message: no bucket, lastTransitionTime: "2026-01-01T00:00:00Z"},
      {type: ObjectsMatch, status: "False", reason: Incomplete, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
- alarm: "RestoreStalled … no bucket"
  ask: Namespace//r
  objects:
    Namespace//r: {}
    NamespaceRestore.ironclad.io//recovery: {metadata: {labels: {ironclad.io/holds-pods: r}}, spec: {namespace: r}, status: {failures: 3, conditions: [
      {type: Stalled, status: "True", reason: RequestFailed, message: no bucket, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
- quiet: A failed restore on a new host that the user has repeated
  ask: Namespace//r
  objects: {Namespace//r: {}, NamespaceRestore.ironclad.io//recovery: {spec: {namespace: r}, status: *failed}}
- alarm: "ContainerLost … was lost while it ran"
  never: "137"
  ask: Pod/r/once
  objects:
    Pod/r/once: {spec: {restartPolicy: Never, containers: [{name: app}]}, status: {phase: Failed, containerStatuses: [
      {name: app, state: &lost {terminated: {exitCode: 137, reason: ContainerStatusUnknown}}}]}}
- alarm: "FailedMount … is being restored"
  never: "137"
  ask: Pod/r/web
  objects:
    Node//n1: {status: {conditions: [{type: Ready, status: "True"}]}}
    Pod/r/web: {metadata: {uid: web}, spec: {nodeName: n1, containers: [{name: app}]}, status: {phase: Running, containerStatuses: [{name: app, state: *lost}]}}
    Event/r/mount: {involvedObject: {uid: web}, type: Warning, reason: FailedMount, message: the volume is being restored}
- quiet: An incomplete restore that a later one has finished
  ask: Namespace//r
  objects: {Namespace//r: {}, VolumeRestore.ironclad.io/r/first: {status: {phase: Finished, supersededBy: second, conditions: [
    {type: Failed, status: "True", reason: Incomplete, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}}
- quiet: An incomplete restore of a former namespace of that name
  ask: Namespace//r
  objects: {Namespace//r: {metadata: {creationTimestamp: "2026-01-02T00:00:00Z"}}, NamespaceRestore.ironclad.io//first: *incomplete}
- alarm: RestoreIncomplete
  ask: Namespace//r
  objects:
    Namespace//r: {metadata: {creationTimestamp: "2026-01-02T00:00:00Z"}}
    NamespaceRestore.ironclad.io//first: *incomplete
    RecoveryPoint.ironclad.io/r/restored-with-it: {spec: {existing: p1}}
- alarm: RestoreIncomplete
  never: --from
  ask: Namespace//r
  objects:
    Namespace//r: {metadata: {creationTimestamp: "2026-01-02T00:00:00Z"}}
    NamespaceRestore.ironclad.io//copy: {spec: {namespace: original, targetNamespace: r}, status: {recoveryPoint: p1, conditions: [
      {type: Failed, status: "True", reason: Incomplete, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}
    RecoveryPoint.ironclad.io/r/restored-with-it: {spec: {existing: p2}}
- quiet: A restore that has changed nothing
  ask: Namespace//r
  objects: {Namespace//r: {}, VolumeRestore.ironclad.io/r/first: {status: {phase: Finished, conditions: [
    {type: Failed, status: "True", reason: NoBackup, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}}
- alarm: "RestoreStalled … of namespace r is stalled: no bucket"
  ask: Namespace//r
  objects: {Namespace//r: {}, VolumeRestore.ironclad.io/r/first: {status: {phase: CreatingObjects, conditions: &stalled [
    {type: Stalled, status: "True", reason: RequestFailed, message: no bucket, lastTransitionTime: "2026-01-01T00:00:00Z"}]}}}
- note: RestoreStalled
  ask: VolumeRestore.ironclad.io/r/first
  objects: {VolumeRestore.ironclad.io/r/first: {status: {phase: Filling, conditions: *stalled}}}
# WireGuard
- alarm: "PodEncryption … no WireGuard handshake with gone, so pod traffic is not encrypted … UDP 51871"
  ask: Node//n1
  objects: {Node//n1: {metadata: {annotations: {ironclad.io/wireguard: '{"port": 51871, "unreachable": ["gone"]}'}}}}
- quiet: A peer that is down, after the switch-over
  ask: Node//n1
  objects: {Node//n1: {metadata: {annotations: {ironclad.io/wireguard: '{"phase": "Enforced", "unreachable": ["gone"]}'}}}}
