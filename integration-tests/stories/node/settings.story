# Scenarios that need non-default node agent settings. Node-wide checks run first, sequentially.
let quick terminationGracePeriodSeconds: 0, nodeName: n1
let a metadata: {name: a}
let sh image: "sh:1", workingDir: /v, volumeMounts: [{name: v, mountPath: /v}]
let volume volumes: [{name: v, emptyDir: {}}]
let idle $volume, containers: [{name: c, $sh, args: [-c, sleep 999]}]
let in RUN ironclad exec a -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let with RUN cd $dir; printf '%s\n' >node-agent.toml
let restart ; pid=$(cat ironclad.pid); kill -9 $pid; while test -e /proc/$pid/exe; do sleep 0.05; done;
  PATH=$dir/bin:$PATH $program up --detach --data-dir $dir
let polite trap 'sleep 1.5; exit 0' TERM; echo up; sleep 999 & wait

# Eviction picks the top consumer: immediately for a hard threshold, with a grace period for a soft one.
soon POST pods {metadata: {name: files}, spec: {$quick, $volume, containers: [{name: c, $sh, args: [-c, "touch $(seq 500); $polite"]}]}}
POST pods {metadata: {name: forks}, spec: {$volume, containers: [{name: c, $sh, args: [-c, "for n in $(seq 20); do sleep 999 & done; $polite"]}]}}
POST pods {metadata: {name: plain}, spec: {$volume, containers: [{name: c, $sh, args: [-c, "$polite"]}]}}
POST pods {metadata: {name: critical}, spec: {$quick, $idle, priorityClassName: system-node-critical}}
soon GET pods -> 200 {items: [$ready, $ready, $ready, $ready]}
soon RUN echo $(for pod in files forks plain; do ironclad logs $pod; done) -> 0 up up up
let well containerStatuses: [{state: {terminated: {exitCode: 0}}}]
$with 'eviction_hard."nodefs.inodesFree" = "1P"' $restart
reconnect
soon GET pods/files -> 200 {status: {phase: Failed, reason: Evicted, message: "~low on resource: inodes"}}
$with 'eviction_soft."pid.available" = "1P"' 'eviction_soft_grace_period_s."pid.available" = 0' $restart
reconnect
soon GET nodes/n1 -> 200 {status: {conditions: [{type: PIDPressure, status: "True"}, "..."]}}
soon GET pods/forks -> 200 {status: {phase: Failed, reason: Evicted, message: "~low on resource: pids", $well}}

# Stub systemd-inhibit and busctl: the inhibitor lock is a file, and logind signals are lines in another file.
RUN mkdir $dir/bin; cd $dir/bin; touch ../signals;
  printf '#!/bin/sh\n%s\n' 'touch $dir/inhibited; exec flock -F $dir/inhibited cat' >systemd-inhibit;
  printf '#!/bin/sh\n%s\n' 'case $* in get-property*) echo t 60000000;; *sender=*) exec tail --pid $PPID -f $dir/signals; esac' >busctl;
  chmod +x *
$with shutdown_grace_period_s=60 shutdown_grace_period_critical_pods_s=30 'allowed_unsafe_sysctls = ["kernel.msg*"]'
  container_log_max_size_mib=1 container_log_max_files=3 streaming_connection_idle_timeout_s=4 max_parallel_image_pulls=2 $restart
reconnect
# The node agent mounts its directory at most once across restarts.
RUN test $(grep -c " $dir/node " /proc/mounts) -le 1

# Graceful node shutdown waits for pods, stops critical pods last, and can be canceled.
let signal RUN printf >>$dir/signals '{"member": "PrepareForShutdown", "payload": {"data": [%s]}}\n'
soon RUN flock -n $dir/inhibited true -> 1
$signal true
soon GET pods/critical -> 200 {status: {reason: Terminated, message: "~node shutdown"}}
GET pods/plain -> 200 {status: {reason: Terminated, $well}}
soon RUN flock -n $dir/inhibited true
POST pods {metadata: {name: late}, spec: {$quick, $idle}}
soon GET pods/late -> 200 {status: {phase: Failed, reason: NodeShutdown}}
$signal false
soon RUN flock -n $dir/inhibited true -> 1

## An unsafe sysctl is applied if the node allows it
POST pods {$a, spec: {$quick, $volume, securityContext: {sysctls: [{name: kernel.msgmax, value: "9999"}]},
  containers: [{name: c, $sh, args: [-c, sysctl kernel.msgmax; sleep 999]}]}}
soon GET pods/a/log -> 200 "~= 9999"

## An idle exec stream times out and its processes are killed
POST pods {$a, spec: {$quick, $idle}}
soon GET pods/a -> 200 $ready
$in 'sleep 777 | cat' -> 1 "~idle"
soon $in ps -> 0 "!~sleep 777"

## Container logs are rotated and the oldest files are deleted
POST pods {$a, spec: {$quick, $idle}}
soon GET pods/a -> 200 $ready
let logs RUN cd $dir/node/logs/$ns*/c;
$logs touch 0.log.1990 0.log.1991
soon $in 'seq 40000 >/proc/1/fd/1'
soon $logs echo * -> 0 "~0.log 0.log.1991 0.log.2"
soon $in 'echo anew >/proc/1/fd/1'
soon GET pods/a/log?tailLines=1 -> 200 anew

## max_parallel_image_pulls limits concurrent image pulls
# Start a registry that never responds and exits with the cluster.
RUN /usr/bin/python3 -c 'import os, socket, time; s = socket.create_server(("127.0.0.1", 5000)); os.fork() and exit();
  [time.sleep(0.2) for _ in range(300) if os.path.exists("$dir/ironclad.pid")]' >/dev/null 2>&1
POST pods {$a, spec: {$quick, containers: [{name: c, image: "127.0.0.1:5000/a"}]}}
POST pods {metadata: {name: b}, spec: {$quick, containers: [{name: c, image: "127.0.0.1:5000/b"}]}}
POST pods {metadata: {name: c}, spec: {$quick, containers: [{name: c, image: "127.0.0.1:5000/c"}]}}
soon GET events?fieldSelector=reason=Pulling -> 200 ["~5000/a", "~5000/b", "~5000/c", "..."]
let pulls RUN ss -Ht state established dport 5000 | wc -l
soon $pulls -> 0 "2"
still $pulls -> 0 "2"
