//! The CA and the service account key of the source cluster, in kubeadm's file layout.

use std::path::Path;

use anyhow::Context as _;
use auth::cert_dir::{write_file, write_pair};
use auth::pki::{self, CertKeyPair, CertificateAuthority};
use auth::token::TokenSigner;

use super::objects::Objects;
use super::report::{Report, Section};

/// The keys that keep existing kubeconfigs and tokens valid.
pub(super) struct SourcePki {
    ca: CertKeyPair,
    service_account_key: String,
    /// The names and addresses in the API server's certificate. Empty if the directory has none.
    pub(super) server_names: Vec<String>,
}

impl SourcePki {
    /// Reads the keys, and checks that Ironclad can use them.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let read = |name: &str| {
            let path = dir.join(name);
            std::fs::read_to_string(&path).with_context(|| {
                format!(
                    "cannot read {}. --pki must contain ca.crt, ca.key and sa.key",
                    path.display()
                )
            })
        };

        let ca = CertKeyPair { cert: read("ca.crt")?, key: read("ca.key")? };
        CertificateAuthority::load(&ca)
            .with_context(|| format!("cannot load ca.crt and ca.key in {}", dir.display()))?;

        let service_account_key = read("sa.key")?;
        TokenSigner::load(&service_account_key, "").with_context(|| {
            format!("cannot use sa.key in {}. Only RSA keys are supported", dir.display())
        })?;

        let certificate = read("apiserver.crt").ok().and_then(|pem| pki::der(&pem).ok());
        let names = certificate.map(|der| auth::previous_certificate::subject_alt_names(&der));
        Ok(Self { ca, service_account_key, server_names: names.unwrap_or_default() })
    }

    /// Reports a CA that is not the one which the source gives to its pods.
    pub(super) fn check_belongs_to(&self, objects: &Objects, report: &mut Report) {
        let published = objects.get("configmaps/kube-system/kube-root-ca.crt");
        let without_whitespace = |pem: &str| pem.split_whitespace().collect::<String>();
        let bundle = without_whitespace(published["data"]["ca.crt"].text());

        if !bundle.is_empty() && !bundle.contains(&without_whitespace(&self.ca.cert)) {
            let finding = "ca.crt is not the CA in the ConfigMap kube-system/kube-root-ca.crt. \
                           --pki and --from-etcd must belong to the same cluster";
            report.add(Section::Blockers, finding);
        }
    }

    /// Writes the keys into the new cluster's PKI directory.
    pub(super) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        write_pair(dir, "ca", &self.ca)?;
        Ok(write_file(&dir.join("sa.key"), &self.service_account_key)?)
    }
}
