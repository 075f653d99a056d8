//! Advances a rotation of the CA or the service account key from step to step.
//!
//! The coordinator keeps no state of its own. Each round reads the rotation record, a ConfigMap
//! (see [`crate::key_rotation`]), and makes at most one conditional write, so the command can be
//! killed, repeated, or continued on another host.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use auth::bootstrap::SECRET_PREFIX;
use auth::ca_bundle;
use auth::cert_dir::CA_NAME;
use auth::token::{TokenSigner, split_keys};
use client::Client;
use client::client::{DeleteOptions, Scope};
use daemon::Context;
use host::apiserver_endpoints;
use host::connection;
use host::data_dir::DataDir;
use host::settings::Settings;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::identity;
use membership::members;
use serde_json::json;

use super::dependents;
use crate::control_plane_keys::{KEYS_NAMESPACE, KEYS_PREFIX};
use crate::key_rotation::{
    Keys, NAMESPACE, RECORD, Record, Rotation, Step, applied_serial, host_name, read_pki_file,
};

/// The wait after a round that did not advance the rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long one round may take. An API server that restarts may leave a request unanswered.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the API may be unreachable before the user is told.
const UNREACHABLE_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The most dependents that a message names.
const MAX_LISTED_ITEMS: usize = 10;

/// The key to rotate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// The cluster's CA.
    Ca,
    /// The key that signs service account tokens.
    ServiceAccount,
}

impl KeyKind {
    fn of(keys: &Keys) -> Self {
        match keys {
            Keys::Ca { .. } => Self::Ca,
            Keys::ServiceAccount { .. } => Self::ServiceAccount,
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Ca => "CA",
            Self::ServiceAccount => "service account key",
        }
    }

    fn command(self, data_dir: &DataDir) -> String {
        let flag = data_dir.flag();
        match self {
            Self::Ca => format!("ironclad certificate rotate-ca{flag}"),
            Self::ServiceAccount => {
                format!("ironclad certificate rotate-service-account-key{flag}")
            }
        }
    }
}

/// The flags of `rotate-ca` and `rotate-service-account-key`.
#[derive(Debug, Clone, Copy)]
pub struct RotateOptions {
    /// The key to rotate.
    pub kind: KeyKind,
    /// Retire the old key of the rotation in progress, instead of starting one.
    pub finish: bool,
    /// Retire the old key although something depends on it, or replace a CA that another CA issued.
    pub force: bool,
    /// How long to wait for hosts and nodes.
    pub timeout: Duration,
}

/// The outcome of one round.
enum RoundOutcome {
    /// The record was changed.
    Advanced,
    /// The step is waiting for what the text describes.
    Waiting(String),
    /// The command has succeeded, with this message.
    Done(String),
    /// The command cannot continue until the user acts.
    Blocked(String),
}

/// What a successful call of [`rotate`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotateOutcome {
    /// It started, continued or finished a rotation.
    Rotated,
    /// There was no rotation to finish.
    Unchanged,
}

/// Starts or continues a rotation, and reports its progress.
///
/// # Errors
/// If this is not a control-plane host, if the old key is still needed, or after the timeout.
pub async fn rotate(
    data_dir: &DataDir,
    options: RotateOptions,
    ctx: &Context,
) -> anyhow::Result<RotateOutcome> {
    // This fails with the next step on a worker, or without permission.
    connection::kubeconfig_path(data_dir)?;
    let mut coordinator = Coordinator { data_dir, options, ctx, was_in_progress: false };

    let start = tokio::time::Instant::now();
    let mut last_contact = None;
    let mut last_line = String::new();
    let mut report = |line: String| {
        if line != last_line {
            host::progress!("{line}");
            last_line = line;
        }
    };

    while start.elapsed() < options.timeout {
        let round = tokio::time::timeout(ROUND_TIMEOUT, coordinator.run_round()).await;
        let outcome = round.unwrap_or_else(|_| Err(anyhow!("the API server does not respond")));
        if outcome.is_ok() {
            last_contact = Some(tokio::time::Instant::now());
        }

        match (outcome, last_contact) {
            (Ok(RoundOutcome::Advanced), _) => continue,
            (Ok(RoundOutcome::Waiting(line)), _) => report(line),
            (Ok(RoundOutcome::Blocked(message)), _) => bail!(message),
            (Ok(RoundOutcome::Done(message)), _) => {
                host::progress!("{message}");
                let has_rotated = coordinator.was_in_progress;
                return Ok(if has_rotated {
                    RotateOutcome::Rotated
                } else {
                    RotateOutcome::Unchanged
                });
            }

            // Hosts restart during a rotation, so only a failure from the very start is final.
            (Err(error), None) if start.elapsed() > UNREACHABLE_GRACE_PERIOD => {
                return Err(error.context("cannot rotate the key. See 'ironclad status'"));
            }
            (Err(error), Some(contact)) if contact.elapsed() > UNREACHABLE_GRACE_PERIOD => {
                report(format!("retrying: {error:#}"));
            }
            (Err(_), _) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    bail!(
        "the rotation did not complete within {}s. The cluster works in the meantime. Check that \
         the hosts above are running this release, then repeat this command.",
        options.timeout.as_secs()
    )
}

/// Describes the rotation in progress and what to do next. Returns `None` if there is none.
///
/// # Errors
/// If the API server cannot be reached.
pub async fn describe_rotation(data_dir: &DataDir) -> anyhow::Result<Option<String>> {
    let client = Client::new(connection::admin_channel(data_dir)?, "ironclad");
    let Some(record) = Record::read(&client, &data_dir.pki()).await? else { return Ok(None) };

    let kind = KeyKind::of(&record.rotation.keys);
    let is_switched = record.rotation.step == Step::Sign && record.next_host().is_none();
    let flag = if is_switched || record.rotation.step == Step::Retire { " --finish" } else { "" };

    Ok(Some(format!(
        "A rotation is in progress: {}. Continue it with '{}{flag}'.",
        step_title(record.rotation.step, kind),
        kind.command(data_dir)
    )))
}

fn step_title(step: Step, kind: KeyKind) -> String {
    let noun = kind.noun();
    match step {
        Step::Trust => format!("[1/3] trust the new {noun}"),
        Step::Sign => format!("[2/3] sign with the new {noun}"),
        Step::Retire => format!("[3/3] retire the old {noun}"),
    }
}

/// Joins `items`, and abbreviates a long list.
fn summarize(items: &[String], separator: &str) -> String {
    let listed = items[..items.len().min(MAX_LISTED_ITEMS)].join(separator);
    match items.len().saturating_sub(MAX_LISTED_ITEMS) {
        0 => listed,
        more => format!("{listed}{separator}and {more} more"),
    }
}

struct Coordinator<'a> {
    data_dir: &'a DataDir,
    options: RotateOptions,
    ctx: &'a Context,
    /// Whether this command has seen a record. It never starts a second rotation.
    was_in_progress: bool,
}

impl Coordinator<'_> {
    async fn run_round(&mut self) -> anyhow::Result<RoundOutcome> {
        // Reconnect in each round, because the rotation changes this host's credentials.
        let client = Client::new(connection::admin_channel(self.data_dir)?, "ironclad");
        let kind = self.options.kind;

        let Some(mut record) = Record::read(&client, &self.data_dir.pki()).await? else {
            return match (self.was_in_progress, self.options.finish) {
                (true, _) => Ok(RoundOutcome::Done(format!("The old {} is retired.", kind.noun()))),
                (false, true) => Ok(RoundOutcome::Done("No rotation is in progress.".to_owned())),
                (false, false) => self.start(&client).await,
            };
        };
        self.was_in_progress = true;

        let rotating = KeyKind::of(&record.rotation.keys);
        if rotating != kind {
            return Ok(RoundOutcome::Blocked(format!(
                "the {} is being rotated. Complete that first with '{} --finish'.",
                rotating.noun(),
                rotating.command(self.data_dir)
            )));
        }

        // A host may have been removed, or have moved to another address.
        let ControlPlaneHosts { hosts, unhealthy } = self.control_plane_hosts().await?;
        if hosts != record.rotation.hosts && unhealthy.is_empty() {
            record.rotation.hosts = hosts;
            return self.update_record(&client, record).await;
        }

        let title = step_title(record.rotation.step, kind);
        if let Some(host) = record.next_host() {
            return Ok(RoundOutcome::Waiting(format!(
                "{title}: waiting for control-plane host {host}"
            )));
        }

        if record.rotation.step != Step::Trust && !self.options.force {
            let nodes = dependents::lagging_nodes(&client, &record.rotation).await?;
            if !nodes.is_empty() {
                let nodes = summarize(&nodes, ", ");
                return Ok(RoundOutcome::Waiting(format!("{title}: waiting for nodes {nodes}")));
            }
        }

        match record.rotation.step {
            Step::Trust => record.rotation.step = Step::Sign,
            Step::Sign => {
                if let Some(outcome) = self.check_retirement(&client, &record).await? {
                    return Ok(outcome);
                }
                record.rotation.step = Step::Retire;
            }
            Step::Retire => return self.complete(&client, &record).await,
        }

        // Restarting one host while another is down could cost the quorum.
        if let Some(host) = unhealthy.first() {
            return Ok(RoundOutcome::Waiting(format!("{title}: waiting for the store on {host}")));
        }
        record.rotation.serial += 1;
        self.update_record(&client, record).await
    }

    /// Generates the new key and creates the record.
    async fn start(&self, client: &Client) -> anyhow::Result<RoundOutcome> {
        let ControlPlaneHosts { hosts, unhealthy } = self.control_plane_hosts().await?;
        if !unhealthy.is_empty() {
            return Ok(RoundOutcome::Blocked(format!(
                "the store on {} does not respond. Start all control-plane hosts, or remove lost \
                 ones with 'ironclad node delete'. Nothing was changed.",
                unhealthy.join(", ")
            )));
        }

        let api_servers = match client.get::<EndpointSlice>("default", "kubernetes").await {
            Ok(slice) => apiserver_endpoints::urls_from_slice(&slice).len(),
            Err(error) if error.is_not_found() => 0,
            Err(error) => return Err(error.into()),
        };
        if api_servers > hosts.len() {
            return Ok(RoundOutcome::Blocked(format!(
                "the cluster has {api_servers} API servers, but only {} can take part in a \
                 rotation. With an external etcd, stop the others first, and copy the PKI to them \
                 afterwards. Nothing was changed.",
                hosts.len()
            )));
        }

        let keys = match self.generate_keys() {
            Ok(keys) => keys,
            Err(error) => return Ok(RoundOutcome::Blocked(format!("{error:#}"))),
        };
        revoke_control_plane_tokens(client).await?;

        let now = self.ctx.clock.now().as_millisecond();
        let serial = now.max(applied_serial(&self.data_dir.pki()) + 1);
        let rotation = Rotation { keys, step: Step::Trust, serial, hosts };
        let config_map: ConfigMap = client::json::from_value(json!({
            "metadata": {"namespace": NAMESPACE, "name": RECORD},
            "data": rotation.seal(&read_pki_file(&self.data_dir.pki(), "ca.key")?)?,
        }))?;

        client.create(&config_map).await?;
        Ok(RoundOutcome::Advanced)
    }

    fn generate_keys(&self) -> anyhow::Result<Keys> {
        if self.options.kind == KeyKind::ServiceAccount {
            let old_keys = split_keys(&read_pki_file(&self.data_dir.pki(), "sa.key")?).concat();
            return Ok(Keys::ServiceAccount { old_keys, new_key: TokenSigner::generate_key()? });
        }

        let pki = identity::open_pki(&self.data_dir.pki())?;
        let old = pki.signer();
        ensure!(
            self.options.force || ca_bundle::is_issued_by(old.certificate(), old.certificate()),
            "another CA issued the cluster's CA, and the new one would be self-signed. To replace \
             it anyway, pass --force."
        );

        // The CA that signs comes first. Any others are retired with it.
        let mut old_bundle = ca_bundle::certificates(pki.ca());
        old_bundle.sort_by_key(|certificate| certificate != old.certificate());

        let new = old.generate_successor(CA_NAME, self.ctx.clock.now().as_second())?;
        Ok(Keys::Ca {
            old_bundle: old_bundle.concat(),
            old_key: old.pair().key.clone(),
            new_cert: new.pair.cert,
            new_key: new.pair.key,
            cross: new.cross_signed,
        })
    }

    /// Returns how the command ends if the old key must not be retired now.
    async fn check_retirement(
        &self,
        client: &Client,
        record: &Record,
    ) -> anyhow::Result<Option<RoundOutcome>> {
        let kind = self.options.kind;
        let noun = kind.noun();
        let command = kind.command(self.data_dir);
        let dependents = dependents::find(client, record, self.ctx.clock.now()).await?;
        let list = summarize(&dependents, "\n  ");

        if !self.options.finish {
            let advice = match kind {
                KeyKind::Ca => {
                    "Export kubeconfigs again, and renew the client certificates of users"
                }
                KeyKind::ServiceAccount => {
                    "Replace the tokens that 'ironclad access grant' or 'kubectl create token' issued"
                }
            };
            let still_needed =
                if list.is_empty() { list } else { format!(" These depend on it:\n  {list}") };

            return Ok(Some(RoundOutcome::Done(format!(
                "The new {noun} signs, and the old one is still trusted.{still_needed}\n{advice}. \
                 Then run:\n  {command} --finish"
            ))));
        }

        let is_blocked = !dependents.is_empty() && !self.options.force;
        Ok(is_blocked.then(|| {
            RoundOutcome::Blocked(format!(
                "these still depend on the old {noun}:\n  {list}\nTo retire it anyway, add --force."
            ))
        }))
    }

    /// Deletes the record, which holds the last copy of the old key.
    async fn complete(&self, client: &Client, record: &Record) -> anyhow::Result<RoundOutcome> {
        revoke_control_plane_tokens(client).await?;

        let uid = record.config_map.metadata.uid.clone().unwrap_or_default();
        let options = DeleteOptions { uid, ..DeleteOptions::default() };
        client.delete::<ConfigMap>(NAMESPACE, RECORD, options).await?;
        Ok(RoundOutcome::Advanced)
    }

    /// Writes the record, unless it has changed since it was read.
    async fn update_record(
        &self,
        client: &Client,
        mut record: Record,
    ) -> anyhow::Result<RoundOutcome> {
        let sealed = record.rotation.seal(&read_pki_file(&self.data_dir.pki(), "ca.key")?)?;
        record.config_map.data.get_or_insert_default().extend(sealed);

        client.update(&record.config_map).await?;
        Ok(RoundOutcome::Advanced)
    }

    async fn control_plane_hosts(&self) -> anyhow::Result<ControlPlaneHosts> {
        // A store that is external, or listens on loopback only, has no other members.
        let cluster = Settings::load(self.data_dir)?.cluster;
        let has_peers =
            cluster.store_endpoints.is_empty() && !cluster.api_listen.ip().is_loopback();
        let members =
            if has_peers { members::member_reports(self.data_dir).await? } else { vec![] };

        if members.len() <= 1 {
            return Ok(ControlPlaneHosts {
                hosts: vec![host_name(self.data_dir)],
                unhealthy: vec![],
            });
        }

        let unhealthy = members.iter().filter(|member| member.state.is_err());
        Ok(ControlPlaneHosts {
            unhealthy: unhealthy.map(|member| member.address.clone()).collect(),
            hosts: members.into_iter().map(|member| member.address).collect(),
        })
    }
}

/// The control-plane hosts, by their names in the record.
struct ControlPlaneHosts {
    hosts: Vec<String>,
    /// The hosts whose store does not respond.
    unhealthy: Vec<String>,
}

/// Revokes the tokens for joining the control plane, because they carry the old keys.
async fn revoke_control_plane_tokens(client: &Client) -> anyhow::Result<()> {
    let scope = Scope {
        namespace: KEYS_NAMESPACE.to_owned(),
        projection: vec!["metadata".to_owned()],
        ..Scope::default()
    };
    let (secrets, _) = client.list::<Secret>(&scope).await.context("cannot list join tokens")?;

    for name in secrets.into_iter().filter_map(|secret| secret.metadata.name) {
        let Some(id) = name.strip_prefix(KEYS_PREFIX) else { continue };

        for name in [&format!("{SECRET_PREFIX}{id}"), &name] {
            match client.delete::<Secret>(KEYS_NAMESPACE, name, DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        host::progress!("Revoked the control-plane join token {id}, which holds the old keys.");
    }
    Ok(())
}
