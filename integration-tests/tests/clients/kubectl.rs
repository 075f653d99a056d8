//! Command-line tests: the `ironclad` CLI, kubectl's streaming commands, and kubectl's other verbs.
#![allow(clippy::disallowed_methods)] // Test code.

pub(crate) mod registry;

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use integration_tests::apiservers::Target;
use integration_tests::host::Trial;
use integration_tests::load::fetch;
use integration_tests::{Cluster, binary_path, host};
use serde_json::json;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

pub(crate) fn trials() -> Vec<Trial> {
    let missing = host::missing_prerequisites();
    let missing_for_kubectl = [missing.clone(), Vec::from_iter(host::missing_kubectl())].concat();

    host::trials_each(vec![
        (
            missing,
            ("root_node_ironclad_cli_commands", || {
                host::block_on(async { ironclad_cli_commands() })
            }),
        ),
        (
            missing_for_kubectl.clone(),
            ("root_node_kubectl_streaming_commands", || {
                host::block_on(kubectl_streaming_commands())
            }),
        ),
        (
            missing_for_kubectl,
            ("root_control_plane_kubectl_verbs", || host::block_on(async { kubectl_verbs() })),
        ),
    ])
}

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers:
    - {name: c, image: "mine:1", imagePullPolicy: Never, ports: [{containerPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: shell}
spec:
  restartPolicy: Never
  containers:
    - {name: c, image: "mine:1", imagePullPolicy: Never, args: [cat], stdin: true, stdinOnce: true}
"#;

/// Runs CLI commands against a cluster.
struct Terminal {
    cluster: Cluster,
}

/// The exit code and output of a command.
#[derive(Debug)]
struct CommandOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

const TRUST_BUNDLE_MANIFEST: &str = r#"
apiVersion: certificates.k8s.io/v1
kind: ClusterTrustBundle
metadata: {name: "example.com:ca:one"}
spec: {signerName: example.com/ca, trustBundle: PEM}
---
apiVersion: v1
kind: Pod
metadata: {name: trusting}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: ironclad/demo:0.1.0
      imagePullPolicy: IfNotPresent
      command: [/demo, sleep, "600"]
      volumeMounts: [{name: trust, mountPath: /trust}]
  volumes:
    - name: trust
      projected:
        sources:
          - clusterTrustBundle: {signerName: example.com/ca, labelSelector: {}, path: signer}
          - clusterTrustBundle: {name: "example.com:ca:one", path: one}
          - clusterTrustBundle: {name: missing, path: missing, optional: true}
"#;

impl CommandOutput {
    fn expect_stdout(self, text: &str) -> anyhow::Result<Self> {
        ensure!(self.out.contains(text), "not {text:?} but {self:?}");
        Ok(self)
    }
}

impl Terminal {
    /// Starts a cluster and runs `PODS` from an image loaded from an archive.
    fn open() -> anyhow::Result<Self> {
        let cluster = Cluster::with_node()?;
        cluster.up()?;

        let terminal = Self { cluster };
        let demo = &node_agent::images::builtin::DEMO.binary()?;
        let archive = node_agent::images::import::pack("mine:1", demo, "demo")?;
        let tar = terminal.path("mine.tar");
        let yaml = terminal.path("pods.yaml");

        archive.write(std::fs::File::create(&tar)?)?;
        std::fs::write(&yaml, PODS)?;

        let loaded = terminal.ironclad(&["image", "load", &tar.to_string_lossy()], "")?;
        loaded.expect_stdout("docker.io/library/mine:1 loaded into node n1")?;

        let applied = terminal.ironclad(&["apply", "-f", &yaml.to_string_lossy()], "")?;
        applied.expect_stdout("pod/web created")?.expect_stdout("pod/shell created")?;

        let ready = ["wait", "--for=condition=Ready", "pod/web", "pod/shell"];
        terminal.ironclad(&ready, "")?.expect_stdout("pod/web condition met")?;
        Ok(terminal)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn ironclad(&self, args: &[&str], input: &str) -> anyhow::Result<CommandOutput> {
        let dir = self.cluster.dir().to_string_lossy().into_owned();

        // Arguments after `--` belong to the container command.
        let separator = args.iter().position(|arg| *arg == "--").unwrap_or(args.len());
        let (before, after) = args.split_at(separator);
        let args = [before, &["--data-dir", &dir], after].concat();
        run(Command::new(binary_path("ironclad")?).args(args), input)
    }

    fn kubectl(&self, args: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.arg("--kubeconfig").arg(self.path("admin.kubeconfig")).args(args);
        command
    }
}

fn run(command: &mut Command, input: &str) -> anyhow::Result<CommandOutput> {
    let mut child = start(command)?;
    child.stdin.take().context("no input")?.write_all(input.as_bytes())?;

    let output = child.wait_with_output()?;
    Ok(CommandOutput {
        code: output.status.code(),
        out: String::from_utf8(output.stdout)?,
        err: String::from_utf8(output.stderr)?,
    })
}

fn start(command: &mut Command) -> anyhow::Result<Child> {
    // The log of a test that is killed then shows which command hung.
    eprintln!("{command:?}");

    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    piped.spawn().with_context(|| format!("{command:?}"))
}

fn ironclad_cli_commands() -> anyhow::Result<()> {
    let terminal = Terminal::open()?;
    let ironclad = |args: &[&str]| terminal.ironclad(args, "");
    let yaml = terminal.path("pods.yaml");
    ironclad(&["apply", "-f", &yaml.to_string_lossy()])?.expect_stdout("pod/web unchanged")?;

    // `get`: tables, JSONPath and errors.
    let table = ironclad(&["get", "pods", "-l", "app=web"])?;
    let table = table
        .expect_stdout("NAME   READY   STATUS    RESTARTS   AGE\nweb    1/1     Running   0")?;
    ensure!(table.out.lines().count() == 2, "{table:?}");
    let name = "jsonpath={.items[*].metadata.name}";
    ensure!(ironclad(&["get", "pods", "-o", name])?.out == "shell web");
    let missing = ironclad(&["get", "pods", "none"])?;
    ensure!(missing.code == Some(1), "{missing:?}");
    ensure!(
        missing.err == "Error from server (NotFound): pods \"none\" not found\n",
        "{missing:?}"
    );

    // `logs` and `exec`, including stdin and exit codes.
    ironclad(&["logs", "web"])?.expect_stdout("listening on port 8080\n")?;
    let logs = ironclad(&["logs", "web", "--previous"])?;
    ensure!(logs.code == Some(1) && logs.err.contains("previous terminated container"), "{logs:?}");
    ironclad(&["exec", "web", "--", "/demo", "echo", "a", "b"])?.expect_stdout("a b\n")?;
    let copied = terminal.ironclad(&["exec", "-i", "web", "--", "/demo", "cat"], "through")?;
    ensure!(copied.out == "through" && copied.code == Some(0), "{copied:?}");
    let failed = ironclad(&["exec", "web", "--", "/demo", "exit", "7"])?;
    ensure!(failed.code == Some(7), "{failed:?}");
    ensure!(failed.err == "command terminated with exit code 7\n", "{failed:?}");

    let pod =
        ironclad(&["describe", "pod", "web"])?.expect_stdout("Status:           Running\n")?;
    pod.expect_stdout("Events:\n")?.expect_stdout("Container started\n")?;
    ironclad(&["describe", "node", "n1"])?.expect_stdout("Non-terminated Pods:")?;

    check_image_commands(&terminal).context("images")?;
    check_trust_bundles(&terminal).context("certificates that pods trust")?;
    ironclad(&["delete", "pod", "web", "--now"])?.expect_stdout("pod \"web\" deleted\n")?;
    ensure!(ironclad(&["get", "pod", "web"])?.code == Some(1), "deleted, and still there");
    Ok(())
}

/// Pulls an image from a registry that requires authentication, then lists and removes it.
fn check_image_commands(terminal: &Terminal) -> anyhow::Result<()> {
    let name = registry::serve("ann", "secret")?;
    let ironclad =
        |args: &[&str], input: &str| terminal.ironclad(&[&["image"], args].concat(), input);
    // A pull fails without credentials, and succeeds with a password or an auth file.
    let anonymous = ironclad(&["pull", &name], "")?;
    ensure!(
        anonymous.code == Some(1) && anonymous.err.contains("401 Unauthorized"),
        "{anonymous:?}"
    );
    let as_ann = ["pull", &name, "--username", "ann", "--password-stdin"];
    ironclad(&as_ann, "secret\n")?.expect_stdout(&format!("{name} pulled into node n1\n"))?;
    ironclad(&["rm", &name], "")?.expect_stdout(&format!("{name} removed from node n1\n"))?;
    let file = terminal.path("logins.json");
    let registry_host = name.split('/').next().unwrap_or_default();
    std::fs::write(
        &file,
        json!({"auths": {registry_host: {"auth": "YW5uOnNlY3JldA=="}}}).to_string(),
    )?;
    ironclad(&["pull", &name, "--authfile", &file.to_string_lossy()], "")?
        .expect_stdout("pulled")?;

    // List the images as a table and by ID.
    let table = ironclad(&["ls"], "")?;
    let mut lines = table.out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    ensure!(lines.next() == Some(vec!["IMAGE", "TAG", "IMAGE", "ID", "SIZE"]), "{table:?}");
    let (pulled, tag) = name.rsplit_once(':').context("no tag")?;
    let has = |name: &str, tag: &str| lines.clone().any(|line| line[..2] == [name, tag]);
    ensure!(has(pulled, tag) && has("docker.io/library/mine", "1"), "{table:?}");
    let ids = ironclad(&["ls", "--quiet", "/web"], "")?;
    let id = ids.out.trim();
    ensure!(id.len() == 12, "{ids:?}");

    // An image cannot be removed while it is in use, or twice.
    let in_use = ironclad(&["rm", "mine:1"], "")?;
    ensure!(in_use.code == Some(1) && in_use.err.contains("is in use by containers"), "{in_use:?}");
    ironclad(&["rm", id], "")?.expect_stdout(&format!("{name} removed from node n1\n"))?;
    let removed_again = ironclad(&["rm", &name], "")?;
    ensure!(
        removed_again.code == Some(1) && removed_again.err.contains("no such image"),
        "{removed_again:?}"
    );
    Ok(())
}

fn check_trust_bundles(terminal: &Terminal) -> anyhow::Result<()> {
    let get_ca = ["get", "configmap", "kube-root-ca.crt", "-o", r"jsonpath={.data.ca\.crt}"];
    let one = terminal.ironclad(&get_ca, "")?.out;
    let manifest = TRUST_BUNDLE_MANIFEST.replace("PEM", &format!("{one:?}"));
    terminal.ironclad(&["apply", "-f", "-"], &manifest)?.expect_stdout("pod/trusting created")?;

    terminal.ironclad(&["wait", "--for=condition=Ready", "pod/trusting"], "")?;
    let read =
        ["exec", "trusting", "--", "/demo", "cat", "/trust/signer", "/trust/one", "/trust/missing"];
    let read = terminal.ironclad(&read, "")?;
    ensure!(read.out == one.repeat(2), "{read:?}");

    Ok(())
}

async fn kubectl_streaming_commands() -> anyhow::Result<()> {
    let terminal = Terminal::open()?;

    // Test both WebSocket and the legacy SPDY transport.
    for (websockets, text) in [("true", "new"), ("false", "old")] {
        let with_transport = |mut command: Command| {
            command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets);
            command.env("KUBECTL_PORT_FORWARD_WEBSOCKETS", websockets);
            command
        };
        let copy = ["exec", "-i", "web", "--", "/demo", "cat"];
        let copied = run(&mut with_transport(terminal.kubectl(&copy)), text)?;
        ensure!(copied.out == text && copied.code == Some(0), "{copied:?}");
        let exit = ["exec", "web", "--", "/demo", "exit", "3"];
        let failed = run(&mut with_transport(terminal.kubectl(&exit)), "")?;
        ensure!(failed.code == Some(3), "{failed:?}");

        let mut child =
            start(&mut with_transport(terminal.kubectl(&["port-forward", "pod/web", ":8080"])))?;
        let pages = check_port_forward(&mut child).await;
        child.kill()?;
        child.wait()?;
        pages.with_context(|| format!("port-forward with websockets={websockets}"))?;
    }

    let path = "/api/v1/namespaces/default/pods/web/proxy/readyz";
    run(&mut terminal.kubectl(&["get", "--raw", path]), "")?.expect_stdout("ok")?;
    check_legacy_websocket_protocols(&terminal).await?;
    check_attach(&terminal)?;

    check_debug(&terminal)
}

/// Tests the original WebSocket subprotocols, which older clients and the conformance tests use.
async fn check_legacy_websocket_protocols(terminal: &Terminal) -> anyhow::Result<()> {
    let address = run(
        &mut terminal.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]),
        "",
    )?;

    let address = address.out.strip_prefix("https://").context("no address")?.to_owned();
    let target = Target::new(&address, &terminal.path("pki"), "admin", "http/1.1")?;
    let pod = "/api/v1/namespaces/default/pods/web";

    for (path, protocol, wanted) in [
        ("exec?stdout=1&command=/demo&command=echo&command=a", "channel.k8s.io", "\u{1}a\n"),
        ("exec?stdout=1&command=/demo&command=echo&command=a", "base64.channel.k8s.io", "1YQo="),
        ("log", "binary.k8s.io", "listening on port 8080\n"),
    ] {
        let mut request = format!("wss://{address}{pod}/{path}").into_client_request()?;
        request.headers_mut().insert("sec-websocket-protocol", protocol.parse()?);

        let stream = target.dial().await?;
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await?;
        let mut received = Vec::new();

        while let Some(message) = socket.next().await {
            match message? {
                Message::Close(_) => break,
                message => received.extend_from_slice(&message.into_data()),
            }
        }

        let received = String::from_utf8(received)?;
        ensure!(received == wanted, "{protocol}: {received:?}");
    }

    Ok(())
}

/// Makes two connections through one port-forward.
async fn check_port_forward(child: &mut Child) -> anyhow::Result<()> {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().context("no output")?).read_line(&mut line)?;

    let address = line.strip_prefix("Forwarding from ").and_then(|rest| rest.split(' ').next());
    let address = address.with_context(|| format!("unexpected: {line:?}"))?;
    for _ in 0..2 {
        let page = fetch(address, "/").await?;
        ensure!(page.contains("pod: web"), "{page}");
    }

    Ok(())
}

/// `kubectl attach` relays stdin and stdout, and closing stdin ends the container.
fn check_attach(terminal: &Terminal) -> anyhow::Result<()> {
    let mut child = start(&mut terminal.kubectl(&["attach", "-i", "shell"]))?;
    let mut input = child.stdin.take().context("no input")?;
    input.write_all(b"hello\n")?;

    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    ensure!(line == "hello\n", "{line:?}");
    drop(input);

    let status = child.wait()?;
    ensure!(status.success(), "attach ended with {status}");

    let phase = "--for=jsonpath={.status.phase}=Succeeded";
    terminal
        .ironclad(&["wait", phase, "pod/shell"], "")?
        .expect_stdout("pod/shell condition met")?;

    Ok(())
}

/// `kubectl debug` adds an ephemeral container that shares the target's PID namespace.
fn check_debug(terminal: &Terminal) -> anyhow::Result<()> {
    let image = ["--image=mine:1", "--image-pull-policy=Never", "--container=dbg", "--target=c"];
    let args = [&["debug", "-i", "web"][..], &image, &["--arguments-only", "--", "cat"]].concat();
    let mut child = start(&mut terminal.kubectl(&args))?;
    let mut input = child.stdin.take().context("no input")?;
    input.write_all(b"looked\n")?;

    // kubectl prints a notice first.
    let mut lines = BufReader::new(child.stdout.as_mut().context("no output")?).lines();
    ensure!(lines.any(|line| line.is_ok_and(|line| line == "looked")), "nothing came back");

    // PID 1 belongs to the target container.
    let processes = ["exec", "web", "-c", "dbg", "--", "/demo", "cat", "/proc/1/cmdline"];
    let first = run(&mut terminal.kubectl(&processes), "")?;
    ensure!(first.code == Some(0) && !first.out.contains("cat"), "{first:?}");
    drop(input);
    child.wait()?;

    let named = "--for=jsonpath={.status.ephemeralContainerStatuses[0].name}=dbg";
    terminal.ironclad(&["wait", named, "pod/web"], "")?.expect_stdout("pod/web condition met")?;
    Ok(())
}

const WEB: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {part: a}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: "web:1", ports: [{containerPort: 8080}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {part: a}}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
"#;
const EXTRA: &str = r#"
---
apiVersion: v1
kind: ConfigMap
metadata: {name: extra, labels: {part: a}}
data: {a: "1"}
"#;
const NODE: &str = r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "far"}}"#;

/// For a List, kubectl fetches the OpenAPI v2 document as protobuf.
const LIST: &str = r#"{"apiVersion": "v1", "kind": "List", "items": [
{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "listed"}}]}"#;
const ROLE: &str = r#"
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader, namespace: default}
rules: [{apiGroups: [""], resources: [pods], verbs: [get, list]}]
"#;
const CLAIM: &str = r#"
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: c}
spec: {devices: {requests: [{name: r, exactly: {deviceClassName: x, adminAccess: true}}]}}
"#;
const KUSTOMIZATION: &str = r#"
namePrefix: z-
configMapGenerator: [{name: gen, literals: [x=y]}]
"#;

/// Patches a claim's allocation and device status, each of which needs its own permission.
const CLAIM_STATUS: &str = "!patch resourceclaim c --as ann --subresource=status --type=merge -p \
    {\"status\":{\"allocation\":{\"devices\":{\"results\":[{\"request\":\"r\",\"driver\":\"x.io\",\"pool\":\"p\",\"device\":\"a\"}]}},\
    \"devices\":[{\"driver\":\"x.io\",\"pool\":\"p\",\"device\":\"a\",\"data\":{}}]}}";

/// kubectl commands in order, with a substring of the expected output. A leading `!` means the
/// command must fail. `WEB`, `MORE` and so on are replaced by file paths.
const VERBS: &[(&str, &str)] = &[
    ("apply -f MORE", "configmap/extra created"),
    ("!diff -f WEB3", "+  replicas: 3"),
    ("diff -f WEB", ""),
    (
        "apply -f WEB3 --prune -l part=a --prune-allowlist=core/v1/ConfigMap",
        "configmap/extra pruned",
    ),
    ("create -f LIST", "configmap/listed created"),
    ("apply view-last-applied deployment/web", "replicas: 3"),
    ("replace -f WEB", "service/web replaced"),
    ("replace -f WEB", "deployment.apps/web replaced"),
    ("edit service web", "service/web edited"),
    ("get service -l part=b -o name", "service/web"),
    ("apply --server-side --field-manager=other -f WEB3 --force-conflicts", "serverside-applied"),
    ("!apply --server-side --field-manager=third -f WEB", "conflict with \"other\""),
    ("autoscale deployment web --min=1 --max=5 --cpu-percent=80", "autoscaled"),
    ("get hpa web", "Deployment/web"),
    ("label deployment web x=y", "labeled"),
    ("annotate deployment web x=y", "annotated"),
    ("scale deployment web --replicas=4", "scaled"),
    ("wait --for=jsonpath={.status.replicas}=4 deployment/web", "condition met"),
    ("set image deployment/web c=web:2", "image updated"),
    ("set env deployment/web A=b", "env updated"),
    ("set resources deployment web --requests=cpu=10m", "resource requirements updated"),
    (
        "wait --for=jsonpath={.metadata.annotations.deployment\\.kubernetes\\.io/revision}=4 deployment/web",
        "met",
    ),
    ("rollout history deployment/web", "REVISION"),
    ("rollout history deployment/web --revision=2", "web:2"),
    ("rollout undo deployment/web --to-revision=1", "rolled back"),
    ("wait --for=jsonpath={.spec.template.spec.containers[0].image}=web:1 deployment/web", "met"),
    ("rollout pause deployment/web", "paused"),
    ("rollout resume deployment/web", "resumed"),
    ("rollout restart deployment/web", "restarted"),
    ("expose deployment web --name=again --port=81 --target-port=8080", "service/again exposed"),
    (
        "patch deployment web -p {\"spec\":{\"template\":{\"spec\":{\"containers\":[{\"name\":\"d\",\"image\":\"d:1\"}]}}}}",
        "patched",
    ),
    ("patch deployment web --type=merge -p {\"spec\":{\"replicas\":1}}", "patched"),
    (
        "patch deployment web --type=json -p [{\"op\":\"remove\",\"path\":\"/metadata/labels/x\"}]",
        "patched",
    ),
    ("get deployment web -o jsonpath={.spec.template.spec.containers[*].name}", "d c"),
    ("run one --image=web:1 --port=8080 --expose", "pod/one created"),
    ("create quota q --hard=pods=100", "created"),
    ("create rolebinding rb --clusterrole=view --user=ann", "created"),
    ("auth can-i list pods --as ann", "yes"),
    ("!auth can-i delete pods --as ann", "no"),
    ("auth whoami", "ironclad:cluster-admins:"),
    ("auth reconcile -f ROLE", "reconciled"),
    ("!create -f CLAIM", "requires the `resource.kubernetes.io/admin-access: true` label"),
    ("label namespace default resource.kubernetes.io/admin-access=true", "labeled"),
    ("create -f CLAIM", "resourceclaim.resource.k8s.io/c created"),
    (
        "create role claims --verb=get,patch --resource=resourceclaims,resourceclaims/status",
        "created",
    ),
    ("create rolebinding claims --role=claims --user=ann", "created"),
    (CLAIM_STATUS, "requires resource=\"resourceclaims/binding\", verb=\"patch\""),
    (
        "create clusterrole binder --verb=patch --resource=resourceclaims.resource.k8s.io/binding",
        "created",
    ),
    ("create clusterrolebinding binder --clusterrole=binder --user=ann", "created"),
    (CLAIM_STATUS, "requires resource=\"resourceclaims/driver\", verb=\"[arbitrary-node:patch]\""),
    ("create token default", "ey"),
    ("create secret generic s --from-literal=a=b", "created"),
    ("create ingress i --rule=a.example/*=web:80", "created"),
    ("create priorityclass pc --value=5", "created"),
    ("create poddisruptionbudget p --selector=app=web --min-available=1", "created"),
    ("create cronjob cj --image=web:1 --schedule=*/5_*_*_*_*", "created"),
    ("create -f NODE", "node/far created"),
    ("taint node far k=v:NoSchedule", "tainted"),
    ("create -f ASKED", "ann created"),
    ("certificate approve ann", "ann approved"),
    ("wait csr/ann --for=jsonpath={.status.certificate}", "condition met"),
    ("get csr ann", "Approved,Issued"),
    ("delete -f ASKED", "deleted"),
    ("create -f ASKED", "ann created"),
    ("certificate deny ann", "ann denied"),
    ("cordon far", "cordoned"),
    ("uncordon far", "uncordoned"),
    ("drain far --ignore-daemonsets", "drained"),
    ("describe node far", "Unschedulable:      true"),
    ("explain pod.spec.containers.livenessProbe", "livenessProbe <Probe>"),
    ("explain pods --output=plaintext-openapiv2", "spec"),
    ("explain deployment --recursive", "progressDeadlineSeconds"),
    ("api-resources", "deploy"),
    ("api-versions", "apps/v1"),
    ("cluster-info", "control plane"),
    ("events", "ScalingReplicaSet"),
    ("kustomize DIR", "z-gen-"),
    ("apply -k DIR", "configmap/z-gen-"),
    ("delete -k DIR", "deleted"),
    ("get all --show-labels", "deployment.apps/web"),
    ("get pods -o wide --sort-by=.metadata.name", "web"),
    ("get --raw /readyz?verbose", "readyz check passed"),
    ("!get pods nothing", "pods \"nothing\" not found"),
    ("!create -f NODE", "nodes \"far\" already exists"),
    ("!delete deployment web --cascade=wrong", "invalid cascade value"),
    ("delete deployment web --cascade=orphan", "deleted"),
    ("get replicaset -l app=web -o name", "replicaset"),
    ("delete all --all --wait=false", "deleted"),
];

/// Runs `VERBS` against a control plane without a node.
fn kubectl_verbs() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;

    let terminal = Terminal { cluster };
    let three_replicas = WEB.replace("replicas: 2", "replicas: 3");
    let more = format!("{WEB}{EXTRA}");
    std::fs::create_dir(terminal.path("kustomize"))?;

    let request = auth::csr::generate_csr(&auth::pki::Subject::client("ann", None))?.request;
    let spec = json!({"request": k8s_openapi::ByteString(request.into()), "usages": ["client auth"],
        "signerName": "kubernetes.io/kube-apiserver-client"});
    let csr = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": "ann"}, "spec": spec})
    .to_string();

    // Each entry is a placeholder in `VERBS`, a file name and the file's contents.
    let files = [
        ("ASKED", "asked.json", csr.as_str()),
        ("WEB3", "web3.yaml", three_replicas.as_str()),
        ("WEB", "web.yaml", WEB),
        ("MORE", "more.yaml", &more),
        ("NODE", "node.json", NODE),
        ("LIST", "list.json", LIST),
        ("ROLE", "role.yaml", ROLE),
        ("CLAIM", "claim.yaml", CLAIM),
        ("DIR", "kustomize/kustomization.yaml", KUSTOMIZATION),
    ];

    for (_, file, text) in files {
        std::fs::write(terminal.path(file), text)?;
    }

    let file = |arg: &str| -> Option<String> {
        let (_, file, _) = files.iter().find(|(name, _, _)| *name == arg)?;
        let path = terminal.path(file);
        let path = if arg == "DIR" { path.parent()?.to_owned() } else { path };
        Some(path.to_string_lossy().into_owned())
    };

    for (line, wanted) in VERBS {
        let (fails, line) = line.strip_prefix('!').map_or((false, *line), |line| (true, line));
        // An underscore stands for a space inside an argument.
        let args = line.split(' ').map(|w| file(w).unwrap_or_else(|| w.replace('_', " ")));
        let args: Vec<String> = args.collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut command = terminal.kubectl(&args);

        command.env("KUBE_EDITOR", "sed -i s/part:.a/part:\\ b/").env("KUBECTL_TIMEOUT", "30s");
        let output = run(&mut command, "")?;
        let printed = output.out.contains(wanted) || (fails && output.err.contains(wanted));
        ensure!(printed && (output.code != Some(0)) == fails, "kubectl {line}: {output:#?}");
    }

    Ok(())
}
