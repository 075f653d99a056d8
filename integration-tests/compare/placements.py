#!/usr/bin/env python3
"""placements.py IRONCLAD [CLUSTERS]: records how kube-scheduler from KUBERNETES_BIN schedules random pods, one at a time.

Prints one JSON line per cluster, {"nodes": …}, and one per pod: its node or failure message, and the nonzero plugin
scores of each feasible node. crates/scheduler/tests/recorded.rs reads the output.
"""
import http.client, json, os, random, re, ssl, subprocess, sys, tempfile, time

PORT, NODES, PODS = 26443, 7, 50
HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
REQUIRED, PREFERRED = (f"{how}DuringSchedulingIgnoredDuringExecution" for how in ("required", "preferred"))
pick = random.choice


def random_fields(**parts):
    """Builds a dict from name=(probability, factory) pairs, including each with its probability."""
    return {name: make() for name, (chance, make) in parts.items() if random.random() < chance}


def node(name):
    labels = {HOST: name, "disk": pick("ab"), **({ZONE: pick("123")} if random.random() < 0.9 else {})}
    spec = random_fields(taints=(0.4, lambda: [{"key": pick("kl"), "effect": pick(["NoSchedule", "PreferNoSchedule"])}]), unschedulable=(0.1, lambda: True))
    allocatable = {"cpu": pick("248"), "memory": pick("48") + "Gi", "pods": "12"}
    images = [{"names": [pick("ij") + ":1"], "sizeBytes": 600 << 20}]
    return {"metadata": {"name": name, "labels": labels}, "spec": spec, "status": {"allocatable": allocatable, "images": images}}


def term():
    return {"topologyKey": pick([HOST, ZONE]), "labelSelector": {"matchLabels": {"app": pick("xyz")}}}


def pod_affinity():
    return {REQUIRED: [term()]} if random.random() < 0.2 else {PREFERRED: [{"weight": random.randint(1, 100), "podAffinityTerm": term()}]}


def node_affinity():
    selector = {"matchExpressions": [{"key": "disk", "operator": pick(["In", "NotIn"]), "values": [pick("ab")]}]}
    return pick([{REQUIRED: {"nodeSelectorTerms": [selector]}}, {PREFERRED: [{"weight": random.randint(1, 100), "preference": selector}]}])


def spread(key):
    hard, policy = random.random() < 0.3, (0.3, lambda: pick(["Honor", "Ignore"]))
    more = random_fields(minDomains=(0.2 * hard, lambda: 3), nodeTaintsPolicy=policy, nodeAffinityPolicy=policy)
    return {**term(), "topologyKey": key, "maxSkew": pick([1, 2]), "whenUnsatisfiable": "DoNotSchedule" if hard else "ScheduleAnyway", **more}


def pod(name):
    requests = random_fields(cpu=(0.8, lambda: f"{random.randint(1, 900)}m"), memory=(0.8, lambda: f"{random.randint(1, 900)}Mi"))
    ports = random_fields(ports=(0.1, lambda: [{"containerPort": 1, "hostPort": 1}]))
    spec = random_fields(
        affinity=(0.8, lambda: random_fields(podAffinity=(0.3, pod_affinity), podAntiAffinity=(0.3, pod_affinity), nodeAffinity=(0.3, node_affinity))),
        topologySpreadConstraints=(0.4, lambda: [spread(key) for key in pick([[HOST], [ZONE], [HOST, ZONE]])]),
        tolerations=(0.4, lambda: [{"key": pick("kl"), "operator": "Exists"}]),
        nodeSelector=(0.1, lambda: {"disk": pick("ab")}),
    )
    spec["containers"] = [{"name": "c", "image": pick("ijk") + ":1", "resources": {"requests": requests}, **ports}]
    return {"metadata": {"name": name, "namespace": "default", "labels": {"app": pick("xyz")}}, "spec": spec}


def record(data):
    tls = ssl.create_default_context(cafile=f"{data}/pki/ca.crt")
    tls.load_cert_chain(f"{data}/pki/admin.crt", f"{data}/pki/admin.key")
    server = http.client.HTTPSConnection("127.0.0.1", PORT, context=tls)

    def request(method, path, body=None):
        server.request(method, f"/api/v1/{path}", body and json.dumps(body), {"content-type": "application/json"})
        response = json.load(server.getresponse())
        assert response.get("status") != "Failure", response
        return response

    nodes, pods = [node(f"n{nth}") for nth in range(NODES)], "namespaces/default/pods"
    request("POST", "namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
    for one in nodes:  # update after create to remove the not-ready taint
        request("PUT", f"nodes/{request('POST', 'nodes', one)['metadata']['name']}", one)
    yield {"nodes": nodes}
    args = [f"--kubeconfig={data}/admin.kubeconfig", "--leader-elect=false", "--secure-port=0", "-v=10"]
    scheduler = subprocess.Popen([os.environ["KUBERNETES_BIN"] + "/kube-scheduler", *args], stderr=open(f"{data}/log", "w"))
    try:
        log = open(f"{data}/log", errors="replace")
        for name in (f"p{nth}" for nth in range(PODS)):
            line, deadline = {"pod": pod(name), "scores": {}}, time.monotonic() + 60
            request("POST", pods, line["pod"])
            while "conditions" not in (current := request("GET", f"{pods}/{name}"))["status"]:
                assert time.monotonic() < deadline, "timed out waiting for kube-scheduler"
                time.sleep(0.02)
            scored = rf'scored node for pod".* pod="default/{name}" plugin="(\w+)" node="(\w+)" score=(\d+)'
            for plugin, at, score in re.findall(scored, log.read()):
                line["scores"].setdefault(at, {}).update({plugin: int(score)} if int(score) else {})
            if "nodeName" in current["spec"]:
                yield {**line, "node": current["spec"]["nodeName"]}
            else:
                request("DELETE", f"{pods}/{name}")
                yield {**line, "message": current["status"]["conditions"][0]["message"]}
    finally:
        scheduler.kill()
        scheduler.wait()


for seed in range(int(sys.argv[2]) if sys.argv[2:] else 4):
    random.seed(seed)
    data = tempfile.mkdtemp()
    ironclad = lambda *args: subprocess.run([sys.argv[1], *args, "--data-dir", data], check=True, stdout=subprocess.DEVNULL)
    ironclad("up", "--detach", "--api-only", "--api-listen", f"127.0.0.1:{PORT}")
    try:
        for line in record(data):
            print(json.dumps(line, separators=(",", ":"), sort_keys=True))
    finally:
        ironclad("down", "--purge")
