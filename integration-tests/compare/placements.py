#!/usr/bin/env python3
"""placements.py IRONCLAD [CLUSTERS]: has kube-scheduler of KUBERNETES_BIN place random pods on random nodes, one after the other.

Prints a line for each cluster, {"nodes": …}, and one for each pod: the node that it got or why it got none, and what each plugin
gave each node that could have taken it, zeros left out. crates/scheduler/tests/recorded.rs reads them.
"""
import http.client, json, os, random, re, ssl, subprocess, sys, tempfile, time

PORT, NODES, PODS = 26443, 7, 50
HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
REQUIRED, PREFERRED = (f"{how}DuringSchedulingIgnoredDuringExecution" for how in ("required", "preferred"))
pick = random.choice


def some(**parts):
    """Each of the parts with its chance."""
    return {name: make() for name, (chance, make) in parts.items() if random.random() < chance}


def node(name):
    labels = {HOST: name, "disk": pick("ab"), **({ZONE: pick("123")} if random.random() < 0.9 else {})}
    spec = some(taints=(0.4, lambda: [{"key": pick("kl"), "effect": pick(["NoSchedule", "PreferNoSchedule"])}]), unschedulable=(0.1, lambda: True))
    has = {"cpu": pick("248"), "memory": pick("48") + "Gi", "pods": "12"}
    images = [{"names": [pick("ij") + ":1"], "sizeBytes": 600 << 20}]
    return {"metadata": {"name": name, "labels": labels}, "spec": spec, "status": {"allocatable": has, "images": images}}


def term():
    return {"topologyKey": pick([HOST, ZONE]), "labelSelector": {"matchLabels": {"app": pick("xyz")}}}


def near():
    return {REQUIRED: [term()]} if random.random() < 0.2 else {PREFERRED: [{"weight": random.randint(1, 100), "podAffinityTerm": term()}]}


def on_disks():
    wish = {"matchExpressions": [{"key": "disk", "operator": pick(["In", "NotIn"]), "values": [pick("ab")]}]}
    return pick([{REQUIRED: {"nodeSelectorTerms": [wish]}}, {PREFERRED: [{"weight": random.randint(1, 100), "preference": wish}]}])


def spread(key):
    hard, policy = random.random() < 0.3, (0.3, lambda: pick(["Honor", "Ignore"]))
    more = some(minDomains=(0.2 * hard, lambda: 3), nodeTaintsPolicy=policy, nodeAffinityPolicy=policy)
    return {**term(), "topologyKey": key, "maxSkew": pick([1, 2]), "whenUnsatisfiable": "DoNotSchedule" if hard else "ScheduleAnyway", **more}


def pod(name):
    asks = some(cpu=(0.8, lambda: f"{random.randint(1, 900)}m"), memory=(0.8, lambda: f"{random.randint(1, 900)}Mi"))
    ports = some(ports=(0.1, lambda: [{"containerPort": 1, "hostPort": 1}]))
    spec = some(
        affinity=(0.8, lambda: some(podAffinity=(0.3, near), podAntiAffinity=(0.3, near), nodeAffinity=(0.3, on_disks))),
        topologySpreadConstraints=(0.4, lambda: [spread(key) for key in pick([[HOST], [ZONE], [HOST, ZONE]])]),
        tolerations=(0.4, lambda: [{"key": pick("kl"), "operator": "Exists"}]),
        nodeSelector=(0.1, lambda: {"disk": pick("ab")}),
    )
    spec["containers"] = [{"name": "c", "image": pick("ijk") + ":1", "resources": {"requests": asks}, **ports}]
    return {"metadata": {"name": name, "namespace": "default", "labels": {"app": pick("xyz")}}, "spec": spec}


def record(data):
    tls = ssl.create_default_context(cafile=f"{data}/pki/ca.crt")
    tls.load_cert_chain(f"{data}/pki/admin.crt", f"{data}/pki/admin.key")
    server = http.client.HTTPSConnection("127.0.0.1", PORT, context=tls)

    def ask(method, path, body=None):
        server.request(method, f"/api/v1/{path}", body and json.dumps(body), {"content-type": "application/json"})
        answer = json.load(server.getresponse())
        assert answer.get("status") != "Failure", answer
        return answer

    nodes, pods = [node(f"n{nth}") for nth in range(NODES)], "namespaces/default/pods"
    ask("POST", "namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
    for one in nodes:  # written twice, since a new one is tainted
        ask("PUT", f"nodes/{ask('POST', 'nodes', one)['metadata']['name']}", one)
    yield {"nodes": nodes}
    words = [f"--kubeconfig={data}/admin.kubeconfig", "--leader-elect=false", "--secure-port=0", "-v=10"]
    scheduler = subprocess.Popen([os.environ["KUBERNETES_BIN"] + "/kube-scheduler", *words], stderr=open(f"{data}/log", "w"))
    try:
        log = open(f"{data}/log", errors="replace")
        for name in (f"p{nth}" for nth in range(PODS)):
            line, deadline = {"pod": pod(name), "scores": {}}, time.monotonic() + 60
            ask("POST", pods, line["pod"])
            while "conditions" not in (now := ask("GET", f"{pods}/{name}"))["status"]:
                assert time.monotonic() < deadline, "kube-scheduler says nothing"
                time.sleep(0.02)
            scored = rf'scored node for pod".* pod="default/{name}" plugin="(\w+)" node="(\w+)" score=(\d+)'
            for plugin, at, score in re.findall(scored, log.read()):
                line["scores"].setdefault(at, {}).update({plugin: int(score)} if int(score) else {})
            if "nodeName" in now["spec"]:
                yield {**line, "node": now["spec"]["nodeName"]}
            else:
                ask("DELETE", f"{pods}/{name}")
                yield {**line, "message": now["status"]["conditions"][0]["message"]}
    finally:
        scheduler.kill()
        scheduler.wait()


for seed in range(int(sys.argv[2]) if sys.argv[2:] else 4):
    random.seed(seed)
    data = tempfile.mkdtemp()
    ironclad = lambda *words: subprocess.run([sys.argv[1], *words, "--data-dir", data], check=True, stdout=subprocess.DEVNULL)
    ironclad("up", "--detach", "--api-only", "--api-listen", f"127.0.0.1:{PORT}")
    try:
        for line in record(data):
            print(json.dumps(line, separators=(",", ":"), sort_keys=True))
    finally:
        ironclad("down", "--purge")
