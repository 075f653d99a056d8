//! The source of a migration: a real etcd, kube-apiserver and kube-controller-manager with the
//! certificates and add-ons that kubeadm creates.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use integration_tests::etcd::ChildGuard;
use integration_tests::host;
use integration_tests::netns::command_with_pdeathsig;
use testkit::wait::eventually;

pub(super) const ETCD_URL: &str = "https://127.0.0.1:12379";

/// The settings differ from Ironclad's defaults, so that the migration must carry them over.
const KUBEADM_CONFIG: &str = "
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.83.0.1, bindPort: 7443}
nodeRegistration: {name: old1, criSocket: 'unix:///none'}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
certificatesDir: @/pki
networking: {podSubnet: 10.32.0.0/16, serviceSubnet: 10.96.0.0/12, dnsDomain: corp.local}
apiServer: {certSANs: [k8s.example.com], extraArgs: [{name: audit-log-maxage, value: '1'}]}
";

/// Returns the path of a binary that `deploy/test.sh --full` installs.
pub(super) fn kubernetes_binary(name: &str) -> PathBuf {
    integration_tests::host::cache_path("ironclad-kubernetes/bin").join(name)
}

/// A Kubernetes cluster in the test's network namespace. In its command lines, `@` stands for its
/// directory.
pub(super) struct Source {
    /// The Kubernetes components. etcd outlives them.
    components: Vec<ChildGuard>,
    etcd: Option<ChildGuard>,
    dir: tempfile::TempDir,
}

impl Source {
    /// Creates the certificates and kubeconfigs, and starts etcd.
    pub(super) fn new() -> anyhow::Result<Self> {
        host::add_uplink("10.83.0.1", "10.83.0.254")?;
        let mut source = Self { components: Vec::new(), etcd: None, dir: tempfile::tempdir()? };
        source.write("kubeadm.yaml", &source.expand(KUBEADM_CONFIG))?;

        source.kubeadm("certs all")?;
        source.kubeadm("kubeconfig admin --kubeconfig-dir @")?;
        source.kubeadm("kubeconfig super-admin --kubeconfig-dir @")?;

        let flags = format!(
            "--data-dir @/etcd --listen-client-urls {ETCD_URL} --advertise-client-urls {ETCD_URL} \
             --listen-peer-urls http://127.0.0.1:12380 --client-cert-auth \
             --trusted-ca-file @/pki/etcd/ca.crt --cert-file @/pki/etcd/server.crt \
             --key-file @/pki/etcd/server.key"
        );
        source.etcd = Some(source.spawn(Path::new("etcd"), &flags)?);
        Ok(source)
    }

    /// Starts the API server with `extra_flags`, and waits until it is ready.
    pub(super) async fn start_api_server(&mut self, extra_flags: &str) -> anyhow::Result<()> {
        let flags = format!(
            "--etcd-servers {ETCD_URL} --etcd-cafile @/pki/etcd/ca.crt \
             --etcd-certfile @/pki/apiserver-etcd-client.crt \
             --etcd-keyfile @/pki/apiserver-etcd-client.key --secure-port 7443 \
             --tls-cert-file @/pki/apiserver.crt --tls-private-key-file @/pki/apiserver.key \
             --client-ca-file @/pki/ca.crt --authorization-mode Node,RBAC --allow-privileged \
             --service-account-key-file @/pki/sa.pub --service-account-signing-key-file @/pki/sa.key \
             --service-account-issuer https://kubernetes.default.svc.corp.local \
             --service-cluster-ip-range 10.96.0.0/12 --service-node-port-range 20000-22767 \
             {extra_flags}"
        );
        self.components.push(self.spawn(&kubernetes_binary("kube-apiserver"), &flags)?);

        let ready = async || self.kubectl("super-admin", "get --raw /readyz").map(drop);
        let log = || std::fs::read_to_string(self.path("kube-apiserver.log")).unwrap_or_default();
        eventually("kube-apiserver is ready", ready).await.with_context(log)
    }

    /// Adds what `kubeadm init` creates through the API, and starts the controllers.
    pub(super) fn finish_init(&mut self) -> anyhow::Result<()> {
        // The node has no kubelet, so its pods would be evicted.
        let flags = "--kubeconfig @/super-admin.conf --leader-elect=false --secure-port 0 \
                     --service-account-private-key-file @/pki/sa.key --root-ca-file @/pki/ca.crt \
                     --kube-api-qps 500 --controllers *,-node-lifecycle-controller";
        self.components.push(self.spawn(&kubernetes_binary("kube-controller-manager"), flags)?);

        let binding = "create clusterrolebinding kubeadm:cluster-admins --clusterrole \
                       cluster-admin --group kubeadm:cluster-admins";
        self.kubectl("super-admin", binding)?;
        self.kubeadm("upload-config kubeadm --kubeconfig @/super-admin.conf")?;
        self.kubeadm("addon all --kubeconfig @/super-admin.conf")
    }

    /// Kills the component that was started last.
    pub(super) fn stop_component(&mut self) {
        self.components.pop();
    }

    /// Runs kubectl with one of kubeadm's kubeconfigs, against whatever serves the cluster's address.
    pub(super) fn kubectl(&self, user: &str, line: &str) -> anyhow::Result<String> {
        self.run(
            Path::new("kubectl"),
            &format!("--kubeconfig @/{user}.conf --cache-dir @/cache {line}"),
        )
    }

    pub(super) fn etcdctl(&self, line: &str) -> anyhow::Result<String> {
        let line = format!(
            "--endpoints {ETCD_URL} --cacert @/pki/etcd/ca.crt --cert @/pki/apiserver-etcd-client.crt \
             --key @/pki/apiserver-etcd-client.key {line}"
        );
        self.run(Path::new("etcdctl"), &line)
    }

    /// Returns etcd's revision.
    pub(super) fn revision(&self) -> anyhow::Result<i64> {
        let response: serde_json::Value = serde_json::from_str(&self.etcdctl("get none -w json")?)?;
        response["header"]["revision"].as_i64().context("no revision")
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        Ok(std::fs::write(self.path(name), text)?)
    }

    pub(super) fn expand(&self, text: &str) -> String {
        text.replace('@', &self.dir.path().to_string_lossy())
    }

    fn kubeadm(&self, phase: &str) -> anyhow::Result<()> {
        let line = format!("init phase {phase} --config @/kubeadm.yaml");
        self.run(&kubernetes_binary("kubeadm"), &line).map(drop)
    }

    fn run(&self, binary: &Path, line: &str) -> anyhow::Result<String> {
        let line = self.expand(line);
        host::output(&binary.to_string_lossy(), &line.split_whitespace().collect::<Vec<_>>())
    }

    fn spawn(&self, binary: &Path, flags: &str) -> anyhow::Result<ChildGuard> {
        let name = binary.file_name().context("no file name")?.to_string_lossy();
        let mut command = command_with_pdeathsig(&binary.to_string_lossy());
        command.args(self.expand(flags).split_whitespace());
        Ok(ChildGuard(command.stderr(File::create(self.path(&format!("{name}.log")))?).spawn()?))
    }
}
