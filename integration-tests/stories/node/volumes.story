let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let in RUN ironclad exec a -c c -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let v {name: v, mountPath: /v}
let w {name: w, mountPath: /w}
let x {name: x, mountPath: /x}
let map POST configmaps {$a, data: {k: one, l: two}, binaryData: {b: /wA=}}

## ConfigMap, Secret and projected volumes honor modes and paths, are read-only, and update except through subPath
$map
POST configmaps {metadata: {name: b}, data: {gone: soon}}
POST pods {metadata: {name: a, labels: {p: q, b: c}, annotations: {note: "x\ny"}}, spec: {$quick,
  containers: [{name: c, $idle, securityContext: {runAsUser: 0}, resources: {requests: {cpu: 10m}, limits: {memory: 64Mi}},
  volumeMounts: [$v, $w, $x, {name: v, mountPath: /etc/hosts, subPath: k}]}],
  volumes: [{name: v, configMap: {name: a, defaultMode: 0400}},
  {name: w, secret: {secretName: a, optional: true, items: [{key: s, path: d/s, mode: 0500}, {key: none, path: none}]}},
  {name: x, projected: {sources: [{configMap: {name: a, items: [{key: k, path: d/k}]}},
  {configMap: {name: b, optional: true}}, {downwardAPI: {items: [
  {path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: notes, fieldRef: {fieldPath: metadata.annotations}},
  {path: cpu, resourceFieldRef: {containerName: c, resource: requests.cpu}},
  {path: memory, resourceFieldRef: {containerName: c, resource: limits.memory, divisor: 1Mi}}]}}]}}]}}
soon GET pods/a -> 200 $ready
$in 'echo $(stat -Lc %a /v/k /x/d /x/gone; readlink /v/k; xxd -p /v/b; ls /w; stat -fc %T /w /x)'
  -> 0 400 755 644 ..data/k ff00 tmpfs tmpfs
$in 'echo $(grep -h . /x/labels /x/cpu /x/memory; grep ^note /x/notes)' -> 0 b="c" p="q" 1 64 note="x\ny"
$in 'touch /v/n /w/n /x/n /etc/hosts 2>&1 | grep -c Read-only' -> 0 "4"
DELETE configmaps/b
PATCH configmaps/a {data: {k: new, l: null}}
POST secrets {$a, stringData: {s: hush}}
PATCH pods/a {metadata: {labels: {b: null}}}
soon $in 'echo $(ls /v; grep -h . /v/k /x/d/k /etc/hosts /w/d/s /x/labels; stat -c %a /w/d/s)' -> 0 b k new new one hush p="q" 500
soon $in 'ls /x' -> 0 "!~gone"
# The update must arrive before the periodic resync.
PATCH configmaps/a {data: {k: newer}}
$in 'for i in $(seq 80); do grep newer /v/k && break; sleep 0.1; done' -> 0 newer

## fsGroup applies to pod volumes but not to hostPath
POST secrets {$a, stringData: {s: hush}}
POST pods {$a, spec: {$quick, securityContext: {runAsUser: 7, fsGroup: 9},
  containers: [{name: c, $idle, volumeMounts: [$v, $w, $x, {name: w, mountPath: /sub, subPath: p/q}, {name: f, mountPath: /f}]}],
  volumes: [{name: v, secret: {secretName: a, defaultMode: 0400}}, {name: w, emptyDir: {}},
  {name: x, hostPath: {path: $dir/made/deep, type: DirectoryOrCreate}}, {name: f, hostPath: {path: $dir/file, type: FileOrCreate}}]}}
soon GET pods/a -> 200 $ready
$in 'touch /sub/f; echo $(stat -Lc %a:%u:%g /v/s /w /sub /w/p/q/f /x /f /var/run/secrets/*/*/token)'
  -> 0 440:0:9 2777:0:9 2777:0:9 644:7:9 755:0:0 644:0:0 640:7:9

## A pod waits for a missing ConfigMap key or a wrong hostPath type, and mounts can be nested
$map
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, volumeMounts: [{name: x, mountPath: /v/in}, $v, $w]}],
  volumes: [{name: v, configMap: {name: a, items: [{key: late, path: k}]}}, {name: x, emptyDir: {medium: Memory, sizeLimit: 1Mi}},
  {name: w, hostPath: {path: /dev/null, type: CharDevice}}]}}
POST pods {metadata: {name: b}, spec: {$quick, containers: [{name: c, $idle, volumeMounts: [$v]}],
  volumes: [{name: v, hostPath: {path: $dir, type: File}}]}}
soon GET events -> 200 {items: [{reason: FailedMount, message: "~non-existent config key: late"}, {message: "~$dir is not a file"}, "..."]}
soon GET pods/a -> 200 {status: {phase: Pending, containerStatuses: [{state: {waiting: {reason: ContainerCreating}}}]}}
PATCH configmaps/a {data: {late: here}}
soon $in 'cat /v/k; df -k /v/in; touch /v/in/f' -> 0 ["~here", "~ 1024 ", "..."]

## A volume that no container mounts does not block pod startup
POST pods {$a, spec: {$quick, containers: [{name: c, $idle}], volumes: [{name: v, secret: {secretName: none}}]}}
soon GET pods/a -> 200 $ready

## A subPath cannot escape its volume, and an invalid subPathExpr is retried
POST pods {metadata: {name: a, annotations: {p: /abs}}, spec: {$quick, volumes: [{name: v, emptyDir: {}}],
  initContainers: [{name: i, $sh, args: [-c, "cd /v; ln -s /etc out; mkdir d; echo hi >d/f; ln -s d link"], volumeMounts: [$v]}],
  containers: [{name: c, $idle, env: [{name: P, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['p']"}}}],
  volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(P)}]},
  {name: d, $idle, volumeMounts: [{name: v, mountPath: /v, subPath: out}]}]}}
let held {state: {waiting: {reason: CreateContainerConfigError}}}
soon GET pods/a -> 200 {status: {containerStatuses: [$held, $held]}}
PATCH pods/a {metadata: {annotations: {p: link}}}
soon $in 'cat /v/f' -> 0 hi

## The node agent reports a read-only pod directory and recovers when it is writable
POST pods {$a, spec: {$quick, automountServiceAccountToken: false, containers: [{name: c, $idle}]}} -> 201 {metadata: {uid: "=>uid"}}
soon GET pods/a -> 200 $ready
RUN mount -o bind,ro $dir/node/pods/$uid $dir/node/pods/$uid
STRATEGIC pods/a {spec: {containers: [{name: c, image: "docker.io/library/sh:1"}]}}
soon GET events -> 200 "~Read-only file system"
RUN umount -l $dir/node/pods/$uid
soon GET pods/a -> 200 {status: {containerStatuses: [{restartCount: 1, ready: true}]}}

## Bidirectional mounts propagate only to HostToContainer mounts
POST pods {$a, spec: {$quick, securityContext: {runAsUser: 0}, volumes: [{name: v, emptyDir: {}}], containers: [
  {name: c, $idle, volumeMounts: [{name: v, mountPath: /v, mountPropagation: HostToContainer}, {name: v, mountPath: /w}]},
  {name: d, $idle, securityContext: {privileged: true}, volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}]}]}}
soon GET pods/a -> 200 $ready
RUN ironclad exec a -c d -- /sh -c 'mkdir /v/m && mount -t tmpfs none /v/m && touch /v/m/f'
$in 'echo /[vw]/m/*' -> 0 /v/m/f

## hostnameOverride sets the hostname, and fileKeyRef reads a file written by an init container
POST pods {$a, spec: {$quick, hostnameOverride: other.example, volumes: [{name: v, emptyDir: {}}],
  initContainers: [{name: i, $sh, args: [-c, "echo \"K='one two'\" >/v/env"], volumeMounts: [$v]}],
  containers: [{name: c, $idle, env: [{name: E, valueFrom: {fileKeyRef: {volumeName: v, path: env, key: K}}}]}]}}
soon $in 'echo $(hostname; env | grep ^E=)' -> 0 other.example E=one two

## fsGroupChangePolicy OnRootMismatch skips a volume whose root already matches
POST persistentvolumes {metadata: {name: $ns}, spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], storageClassName: $ns,
  local: {path: $dir/$ns}, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}}}
POST persistentvolumeclaims {$a, spec: {accessModes: [ReadWriteOnce], storageClassName: $ns, resources: {requests: {storage: 1Mi}}}}
RUN mkdir $dir/$ns; cd $dir/$ns; touch f; chgrp 9 .; chmod 2770 .
let looks restartPolicy: Never, volumes: [{name: v, persistentVolumeClaim: {claimName: a}}],
  containers: [{name: c, $sh, args: [-c, stat -c %g /v/f], volumeMounts: [$v]}]
POST pods {$a, spec: {$looks, securityContext: {fsGroup: 9, fsGroupChangePolicy: OnRootMismatch}}}
soon GET pods/a/log -> 200 "0"
POST pods {metadata: {name: b}, spec: {$looks, securityContext: {fsGroup: 9, fsGroupChangePolicy: Always}}}
soon GET pods/b/log -> 200 "9"

## Immutable ConfigMaps and Secrets are mounted, and a new pod sees a recreated ConfigMap
POST configmaps {$a, immutable: true, data: {k: one}}
POST secrets {$a, immutable: true, stringData: {k: two}}
let reads $quick, volumes: [{name: v, configMap: {name: a}}, {name: w, secret: {secretName: a}}],
  containers: [{name: c, $sh, args: [-c, cat /v/k /w/k; echo; sleep 999], volumeMounts: [$v, $w]}]
POST pods {$a, spec: {$reads}}
soon GET pods/a/log -> 200 onetwo
DELETE configmaps/a
POST configmaps {$a, immutable: true, data: {k: new}}
POST pods {metadata: {name: b}, spec: {$reads}}
soon RUN ironclad exec b -- /sh -c 'cat /v/k' -> 0 new

## Pod cleanup keeps host mounts below a subPath
let host $dir/node/$ns
RUN mkdir -p $host/part/disk
POST pods {$a, spec: {$quick, volumes: [{name: v, hostPath: {path: $host}}],
  containers: [{name: c, $idle, volumeMounts: [{name: v, mountPath: /v, subPath: part}]}]}} -> 201 {metadata: {uid: "=>uid"}}
soon GET pods/a -> 200 $ready
RUN mount -t tmpfs none $host/part/disk && touch $host/part/disk/f
DELETE pods/a
soon RUN test ! -e $dir/node/pods/$uid
RUN test -e $host/part/disk/f
RUN umount $host/part/disk
