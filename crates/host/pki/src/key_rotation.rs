//! The record of a rotation of the CA or the service account key, and each control-plane host's
//! part in it. `certificates::coordinator` advances the record.
//!
//! The record is a ConfigMap. Its contents are encrypted and authenticated with the CA's key, so the
//! store never sees a private key, and permission to write ConfigMaps does not add a CA. The hosts
//! take turns ([`Turns`]): each writes the files of the current step, restarts, and acknowledges the step.
//! See `docs/adr/0026-certificate-rotation.md`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use auth::bootstrap::{seal, unseal};
use auth::cert_dir::{CROSS_SIGNED_CA_FILE, write_file};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use client::{Cache, Client, InformerSpec, Patch};
use daemon::{Channel, Context};
use host::data_dir::DataDir;
use host::recorded_members;
use k8s_openapi::api::core::v1::ConfigMap;
use membership::turns::Turns;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::trust::report_bundle;

pub(crate) const NAMESPACE: &str = "kube-system";

/// The name of the ConfigMap. It exists only during a rotation.
pub const RECORD: &str = "ironclad-key-rotation";

/// The file in the PKI with the serial number of the last step that this host applied.
pub const SERIAL_FILE: &str = "rotation-serial";

/// The files in the PKI that a rotation replaces.
pub const ROTATED_FILES: [&str; 5] =
    ["ca.crt", "ca.key", CROSS_SIGNED_CA_FILE, "sa.key", SERIAL_FILE];

/// The key of the ConfigMap with the sealed copies of the [`Rotation`], one per line.
const SEALED_KEY: &str = "sealed";

/// Separates the key that seals the record from other uses of the CA's key.
const SEALING_CONTEXT: &str = "ironclad.io/key-rotation/v1\n";

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The steps of a rotation. Hosts that are one step apart accept each other's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// The old key signs, and both are trusted.
    Trust,
    /// The new key signs, and both are trusted.
    Sign,
    /// Only the new key is trusted.
    Retire,
}

/// The old and the new key material, as PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Keys {
    Ca { old_bundle: String, old_key: String, new_cert: String, new_key: String, cross: String },
    ServiceAccount { old_keys: String, new_key: String },
}

/// A rotation in progress.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rotation {
    pub(crate) keys: Keys,
    pub(crate) step: Step,
    /// Increases with every step of every rotation, so that an old record cannot be replayed.
    pub(crate) serial: i64,
    /// The control-plane hosts, which must all acknowledge each step.
    pub(crate) hosts: Vec<String>,
}

impl Rotation {
    /// Returns the files of the PKI at this step. They are in an order in which a crash after any
    /// of them leaves a PKI that works.
    pub(crate) fn files(&self) -> Vec<(&'static str, String)> {
        match (&self.keys, self.step) {
            (Keys::Ca { old_bundle, new_cert, .. }, Step::Trust) => {
                vec![("ca.crt", format!("{old_bundle}{new_cert}"))]
            }
            (Keys::Ca { old_bundle, new_cert, new_key, cross, .. }, Step::Sign) => vec![
                ("ca.crt", format!("{new_cert}{old_bundle}")),
                (CROSS_SIGNED_CA_FILE, cross.clone()),
                ("ca.key", new_key.clone()),
            ],
            (Keys::Ca { new_cert, .. }, Step::Retire) => vec![("ca.crt", new_cert.clone())],
            (Keys::ServiceAccount { old_keys, new_key }, step) => {
                let keys = match step {
                    Step::Trust => format!("{old_keys}{new_key}"),
                    Step::Sign => format!("{new_key}{old_keys}"),
                    Step::Retire => new_key.clone(),
                };
                vec![("sa.key", keys)]
            }
        }
    }

    /// Returns the ConfigMap data for this rotation. It has one copy for each CA key that a host may
    /// have at this step. `ca_key` is the key of this host.
    pub(crate) fn seal(&self, ca_key: &str) -> anyhow::Result<BTreeMap<String, String>> {
        let ca_keys = match (&self.keys, self.step) {
            (Keys::Ca { old_key, new_key, .. }, Step::Sign) => vec![old_key.as_str(), new_key],
            _ => vec![ca_key],
        };

        let json = serde_json::to_string(self)?;
        let copy = |key| Ok(BASE64_STANDARD.encode(seal(&json, &sealing_key(key))?));
        let copies = ca_keys.into_iter().map(copy).collect::<anyhow::Result<Vec<_>>>()?;
        Ok([(SEALED_KEY.to_owned(), copies.join("\n"))].into())
    }
}

fn sealing_key(ca_key: &str) -> String {
    format!("{SEALING_CONTEXT}{}", ca_key.trim())
}

/// The decrypted ConfigMap.
pub(crate) struct Record {
    pub(crate) rotation: Rotation,
    pub(crate) config_map: ConfigMap,
}

/// What a host does about the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostAction {
    Nothing,
    /// Wait for the turn, write the files of the step, and restart.
    Apply,
    /// Report that the host runs with the files of the step.
    Acknowledge,
}

impl Record {
    /// Reads the record. Returns `None` if no rotation is in progress.
    pub(crate) async fn read(client: &Client, pki: &Path) -> anyhow::Result<Option<Self>> {
        match client.get::<ConfigMap>(NAMESPACE, RECORD).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Self::open(found?, &read_pki_file(pki, "ca.key")?).map(Some),
        }
    }

    fn open(config_map: ConfigMap, ca_key: &str) -> anyhow::Result<Self> {
        let copies = config_map.data.as_ref().and_then(|data| data.get(SEALED_KEY));
        let open = |copy| unseal(&BASE64_STANDARD.decode(copy).ok()?, &sealing_key(ca_key)).ok();
        let json = copies.and_then(|copies| copies.lines().find_map(open)).with_context(|| {
            format!(
                "the ConfigMap {NAMESPACE}/{RECORD} was not written with this host's CA key. If no \
                 rotation is in progress, delete it"
            )
        })?;

        Ok(Self { rotation: serde_json::from_str(&json)?, config_map })
    }

    /// Returns when `host` acknowledged the current step, in Unix seconds.
    pub(crate) fn acknowledged_at(&self, host: &str) -> Option<i64> {
        let value = self.config_map.data.as_ref()?.get(&acknowledgement_key(host))?;
        let (serial, time) = value.split_once(' ')?;
        time.parse().ok().filter(|_| serial.parse() == Ok(self.rotation.serial))
    }

    /// Returns a host that has yet to acknowledge the step, or `None` if all have.
    pub(crate) fn next_host(&self) -> Option<&str> {
        let mut hosts = self.rotation.hosts.iter().map(String::as_str);
        hosts.find(|host| self.acknowledged_at(host).is_none())
    }

    /// Decides what `host` does, given the serial number of the files that it runs with.
    pub(crate) fn action(&self, host: &str, running_serial: i64) -> HostAction {
        if running_serial == self.rotation.serial && self.acknowledged_at(host).is_none() {
            HostAction::Acknowledge
        } else if running_serial < self.rotation.serial
            && self.rotation.hosts.iter().any(|listed| listed == host)
        {
            HostAction::Apply
        } else {
            HostAction::Nothing
        }
    }

    /// Writes the files of the current step. The daemons must then restart.
    pub(crate) fn apply(&self, pki: &Path) -> anyhow::Result<()> {
        for (name, contents) in self.rotation.files() {
            write_file(&pki.join(name), &contents)?;
        }

        tracing::info!(step = ?self.rotation.step, "applied a step of the key rotation");
        Ok(write_file(&pki.join(SERIAL_FILE), &self.rotation.serial.to_string())?)
    }

    /// Reports that this host, and its `node` if it has one, run with the files of the current step.
    pub(crate) async fn acknowledge(
        &self,
        client: &Client,
        data_dir: &DataDir,
        node: Option<&str>,
    ) -> anyhow::Result<()> {
        if let Some(node) = node {
            match report_bundle(client, node, &read_pki_file(&data_dir.pki(), "ca.crt")?).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }

        let now = daemon::Clock::system().now().as_second();
        let value = format!("{} {now}", self.rotation.serial);
        let patch = json!({"data": {acknowledgement_key(&host_name(data_dir)): value}});
        client.patch::<ConfigMap>(NAMESPACE, RECORD, Patch::Merge(patch)).await?;
        Ok(())
    }
}

fn acknowledgement_key(host: &str) -> String {
    format!("host.{}", host.replace(':', "_"))
}

/// Returns the name of this host in the record: the address of its store member.
pub(crate) fn host_name(data_dir: &DataDir) -> String {
    recorded_members::own_address(data_dir).unwrap_or_else(|| "localhost".to_owned())
}

/// Returns the serial number of the last step whose files this host has written, or 0.
pub(crate) fn applied_serial(pki: &Path) -> i64 {
    read_pki_file(pki, SERIAL_FILE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Reads a file of the PKI directory `pki`.
///
/// # Errors
/// If the file cannot be read.
pub fn read_pki_file(pki: &Path, name: &str) -> anyhow::Result<String> {
    let path = pki.join(name);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Fails while a rotation is in progress, because a joining host would miss its earlier steps.
///
/// # Errors
/// Also if the API server cannot be reached.
pub async fn check_not_in_progress(client: &Client) -> anyhow::Result<()> {
    match client.get::<ConfigMap>(NAMESPACE, RECORD).await {
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => anyhow::bail!(
            "control-plane hosts cannot join during a key rotation. 'ironclad certificate list' \
             shows how to finish it"
        ),
    }
}

/// Takes part in rotations. Returns when the host has applied a step, and must restart.
pub async fn wait_for_step(
    data_dir: &DataDir,
    node: Option<&str>,
    channel: Channel,
    turns: &Turns,
    ctx: &Context,
) {
    let pki = data_dir.pki();
    let running_serial = applied_serial(&pki);
    let client = Client::new(channel, "ironclad");

    let selection =
        InformerSpec::all().namespace(NAMESPACE).fields(&format!("metadata.name={RECORD}"));
    let cache = Cache::builder(client.clone()).kind::<ConfigMap>(selection).start(ctx);
    let mut changes = cache.changes();

    let act = async || {
        let Some(record) = Record::read(&client, &pki).await? else {
            return anyhow::Ok(HostAction::Nothing);
        };

        let action = record.action(&host_name(data_dir), running_serial);
        match action {
            HostAction::Nothing => {}
            HostAction::Apply => {
                // After a failure to get it, the record is read again.
                let turn = turns.try_acquire().await?;
                record.apply(&pki)?;
                turn.keep_until_restart();
            }
            HostAction::Acknowledge => record.acknowledge(&client, data_dir, node).await?,
        }
        Ok(action)
    };

    loop {
        match act().await {
            Ok(HostAction::Apply) => return,
            Ok(_) if changes.changed().await.is_ok() => {}
            Ok(_shutting_down) => std::future::pending().await,
            Err(error) => {
                let error = format!("{error:#}");
                tracing::info!(error, "cannot follow the key rotation yet, will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use auth::cert_dir::{CA_NAME, CertDir};

    use super::*;

    const NOW: i64 = 1_790_000_000;

    fn ca_rotation(pki: &CertDir, step: Step) -> Rotation {
        let new = pki.signer().generate_successor(CA_NAME, NOW).unwrap();
        let keys = Keys::Ca {
            old_bundle: pki.ca().to_owned(),
            old_key: pki.signer().pair().key.clone(),
            new_cert: new.pair.cert,
            new_key: new.pair.key,
            cross: new.cross_signed,
        };
        Rotation { keys, step, serial: 7, hosts: vec!["a".to_owned(), "fd00::2".to_owned()] }
    }

    fn config_map(data: BTreeMap<String, String>) -> ConfigMap {
        ConfigMap { data: Some(data), ..ConfigMap::default() }
    }

    #[test]
    fn crash_after_any_file_leaves_a_pki_that_can_read_the_record() {
        let dir = tempfile::tempdir().unwrap();
        let mut rotation = ca_rotation(&CertDir::open(dir.path(), NOW).unwrap(), Step::Trust);
        let ca_key = || read_pki_file(dir.path(), "ca.key").unwrap();

        for step in [Step::Trust, Step::Sign, Step::Retire] {
            rotation.step = step;
            let sealed = rotation.seal(&ca_key()).unwrap();
            assert!(!format!("{sealed:?}").contains("PRIVATE KEY"));

            for (name, contents) in rotation.files() {
                write_file(&dir.path().join(name), &contents).unwrap();
                CertDir::open(dir.path(), NOW).unwrap();
                let record = Record::open(config_map(sealed.clone()), &ca_key()).unwrap();
                assert!(record.rotation == rotation);
            }
        }
    }

    #[test]
    fn record_of_another_key_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let pki = CertDir::open(dir.path(), NOW).unwrap();
        let forged = ca_rotation(&pki, Step::Trust).seal("another key").unwrap();

        assert!(Record::open(config_map(forged), &pki.signer().pair().key).is_err());
    }

    #[test]
    fn hosts_apply_each_step_once_and_ignore_replayed_records() {
        use HostAction::{Acknowledge, Apply, Nothing};
        let dir = tempfile::tempdir().unwrap();
        let rotation = ca_rotation(&CertDir::open(dir.path(), NOW).unwrap(), Step::Sign);

        for (first_acknowledged, host, running_serial, expected) in [
            ("6 1", "a", 6, Apply),
            ("6 1", "unlisted", 6, Nothing),
            ("6 1", "a", 7, Acknowledge),
            ("7 1", "a", 7, Nothing),
            ("7 1", "fd00::2", 6, Apply),
            ("6 1", "a", 8, Nothing),
        ] {
            let data = [(acknowledgement_key("a"), first_acknowledged.to_owned())].into();
            let record = Record { rotation: rotation.clone(), config_map: config_map(data) };
            assert_eq!(record.action(host, running_serial), expected, "{host} {running_serial}");
        }
    }
}
