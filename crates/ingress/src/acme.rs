//! Gets and renews certificates through ACME (RFC 8555), and stores them in the Secrets that routes
//! name.
//!
//! Every control-plane host runs an [`Issuer`]. The `ledger` lets only one of them order, and limits
//! how often. The data plane answers HTTP-01 challenges by itself, and `dns01` publishes the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::{Client, EventType, Key, Recorder};
use daemon::Clock;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use instant_acme::CertificateIdentifier;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use tokio::sync::watch;
use well_known::annotations::ACME_DIRECTORY;

mod ca;
mod dns01;
mod http;
mod ledger;

use crate::config::AcmeConfig;
use crate::inputs::secrets::{self, CERT_MANAGER_ANNOTATION, CERTIFICATE_KEY, PRIVATE_KEY_KEY};
use crate::routing::Origin;
use crate::routing::tls::Certificate;
use ca::{AcmeServer, IssuedCertificate};
use ledger::{Ledger, LedgerError};

const CONCURRENT_CHECKS_MAX: usize = 8;

/// Let's Encrypt's limit.
pub(crate) const HOSTS_PER_CERTIFICATE_MAX: usize = 100;

/// The bounds of the delay after a failure. The ledger spaces the attempts that reach the CA further.
const RETRY_SECONDS_MIN: i64 = 5;
const RETRY_SECONDS_MAX: i64 = 120;

/// How often a valid certificate is looked at, at the least.
const RECHECK_SECONDS: i64 = 6 * 3600;

/// How long the API server may be unavailable before an issued certificate is given up.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// A Secret to fill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) hosts: BTreeSet<String>,
    /// The Secret's `resourceVersion`, so that a change to it causes a check.
    pub(crate) secret_version: Option<String>,
}

/// What the routes ask of the issuer.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// With the objects that name each Secret.
    pub(crate) by_secret: BTreeMap<Key, (Request, Vec<Arc<Origin>>)>,
    /// The thumbprint with which the hosts answer challenges.
    pub(crate) served_thumbprint: Option<String>,
}

/// What the issuer tells the controller.
#[derive(Debug, Clone, Default)]
pub(crate) struct AcmeStatus {
    /// The thumbprint of the account's key.
    pub(crate) thumbprint: Option<String>,
    /// Why each Secret could not be filled, in whole sentences.
    pub(crate) failures: BTreeMap<Key, String>,
}

/// When a Secret is checked next.
struct Schedule {
    request: Request,
    /// In Unix seconds.
    due: i64,
    retry_seconds: i64,
}

pub(crate) struct Issuer {
    config: AcmeConfig,
    server: AcmeServer,
    ledger: Ledger,
    client: Client,
    events: Recorder,
    status: watch::Sender<AcmeStatus>,
    clock: Clock,
}

impl Issuer {
    /// Returns `None` if ACME is off.
    ///
    /// # Errors
    /// Fails if a file of the configuration cannot be used.
    pub(crate) fn new(
        config: &AcmeConfig,
        client: Client,
        events: Recorder,
        status: watch::Sender<AcmeStatus>,
        clock: Clock,
    ) -> anyhow::Result<Option<Self>> {
        let Some(email) = &config.email else { return Ok(None) };
        Ok(Some(Self {
            server: AcmeServer::new(config, email, client.clone(), clock.clone())?,
            ledger: Ledger::new(config, client.clone(), clock.clone()),
            config: config.clone(),
            client,
            events,
            status,
            clock,
        }))
    }

    /// Checks each Secret when it changes and when it is due.
    pub(crate) async fn run(self, mut requests: watch::Receiver<Requests>) {
        let mut schedules = BTreeMap::<Key, Schedule>::new();
        let mut running = BTreeSet::new();
        let mut checks = FuturesUnordered::new();

        loop {
            let now = self.clock.now().as_second();
            let wanted = requests.borrow_and_update().by_secret.clone();
            schedules.retain(|secret, schedule| {
                wanted.get(secret).is_some_and(|(request, _)| *request == schedule.request)
            });
            self.status.send_if_modified(|status| {
                let count = status.failures.len();
                status.failures.retain(|secret, _| wanted.contains_key(secret));
                status.failures.len() < count
            });

            // The longest wait goes first, so that one namespace's slow checks cannot hold up others.
            let mut due = Vec::new();
            for (secret, (request, origins)) in wanted {
                let new = || Schedule {
                    request: request.clone(),
                    due: now,
                    retry_seconds: RETRY_SECONDS_MIN,
                };
                let schedule = schedules.entry(secret.clone()).or_insert_with(new);
                due.extend((schedule.due <= now).then_some((
                    schedule.due,
                    secret,
                    request,
                    origins,
                )));
            }
            due.sort_by_key(|entry| entry.0);

            for (_, secret, request, origins) in due {
                let own = running
                    .iter()
                    .filter(|other: &&Key| other.namespace == secret.namespace)
                    .count();
                if running.len() < CONCURRENT_CHECKS_MAX
                    && own < CONCURRENT_CHECKS_MAX / 2
                    && running.insert(secret.clone())
                {
                    let issuer = &self;
                    let requests = requests.clone();
                    checks.push(async move {
                        let result =
                            issuer.check(&secret, &request.hosts, &origins, requests).await;
                        (secret, request, result)
                    });
                }
            }

            let next = schedules
                .values()
                .map(|schedule| schedule.due - now)
                .filter(|seconds| *seconds > 0)
                .min();
            tokio::select! {
                Some((secret, request, result)) = checks.next() => {
                    running.remove(&secret);
                    if let Some(schedule) = schedules.get_mut(&secret).filter(|schedule| schedule.request == request) {
                        self.finish_check(secret, result, schedule);
                    }
                }
                () = tokio::time::sleep(Duration::from_secs(next.unwrap_or(RECHECK_SECONDS).unsigned_abs())) => {}
                changed = requests.changed() => if changed.is_err() { return },
            }
        }
    }

    fn finish_check(&self, secret: Key, result: anyhow::Result<i64>, schedule: &mut Schedule) {
        let now = self.clock.now().as_second();
        let failure = match result {
            Ok(due) => {
                schedule.due = due.max(now + 1);
                schedule.retry_seconds = RETRY_SECONDS_MIN;
                None
            }
            Err(error) => {
                schedule.due = now + schedule.retry_seconds;
                schedule.retry_seconds = (schedule.retry_seconds * 2).min(RETRY_SECONDS_MAX);
                let is_waiting = matches!(error.downcast_ref(), Some(LedgerError::InProgress));
                (!is_waiting).then(|| format!("{}.", format!("{error:#}").trim_end_matches('.')))
            }
        };

        self.status.send_if_modified(|status| {
            let Some(error) = failure else { return status.failures.remove(&secret).is_some() };
            let is_new = status.failures.get(&secret) != Some(&error);
            if is_new {
                tracing::warn!(%secret, error, "failed to get a certificate, will retry");
                status.failures.insert(secret, error);
            }
            is_new
        });
    }

    /// Orders a certificate if the Secret needs one. Returns when to check again, in Unix seconds.
    async fn check(
        &self,
        key: &Key,
        hosts: &BTreeSet<String>,
        origins: &[Arc<Origin>],
        mut requests: watch::Receiver<Requests>,
    ) -> anyhow::Result<i64> {
        // The cache may not have the certificate that another host has just stored.
        let now = self.clock.now().as_second();
        let secret = self.read_secret(key).await?;
        let directory = secret.as_ref().and_then(|secret| annotation(secret, ACME_DIRECTORY));
        let current = secret.as_ref().and_then(|secret| secrets::certificate(secret).ok());
        let current =
            current.filter(|certificate| hosts.iter().all(|host| certificate.has_name(host)));

        let mut replaces = None;
        if let Some(certificate) =
            current.filter(|_| directory.is_none_or(|url| *url == self.config.directory))
        {
            let advice =
                if directory.is_some() { self.renewal_advice(&certificate).await } else { None };
            let (renew_at, recheck_seconds) = match advice {
                Some(advice) => {
                    replaces = Some(advice.certificate);
                    (advice.renew_at.min(certificate.overdue_at()), advice.recheck_seconds)
                }
                None => {
                    (certificate.not_after - certificate.lifetime_seconds() / 3, RECHECK_SECONDS)
                }
            };
            if now < renew_at {
                return Ok(
                    renew_at.min(now + recheck_seconds.clamp(RETRY_SECONDS_MAX, RECHECK_SECONDS))
                );
            }
        }

        secret.as_ref().map_or(Ok(()), ensure_replaceable)?;
        ensure!(
            hosts.len() <= HOSTS_PER_CERTIFICATE_MAX,
            "it has more than {HOSTS_PER_CERTIFICATE_MAX} host names"
        );
        let hosts = &ca::without_covered(hosts);
        let by_http = self.server.http01_hosts(&key.namespace, hosts)?;

        let account = self.server.account(&self.ledger).await?;
        let thumbprint = Some(account.key_thumbprint().to_owned());
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.thumbprint, thumbprint.clone()) != thumbprint
        });
        let serving = async {
            requests.wait_for(|served| served.served_thumbprint == thumbprint).await.map(drop)
        };
        tokio::time::timeout(STORE_TIMEOUT, serving)
            .await
            .context("the control-plane hosts have different ACME settings")??;

        for host in by_http.into_iter().filter(|_| self.config.self_check) {
            http::self_check(host, account.key_thumbprint()).await?;
        }

        let attempt = self.ledger.begin(&key.namespace, hosts).await?;
        let result = async {
            // Another host may have finished during the self-check.
            if self.read_secret(key).await?.map(|current| current.data)
                != secret.as_ref().map(|previous| previous.data.clone())
            {
                return Ok(None);
            }
            let issued = self.server.order(&account, &key.namespace, hosts, replaces).await?;
            let certificate = Certificate::parse(issued.chain.as_bytes(), issued.key.as_bytes())
                .context("the CA's certificate")?;
            self.ledger.count_certificate(&attempt, certificate.not_after).await;
            self.store(key, &issued).await.context("cannot write the Secret")?;
            anyhow::Ok(Some(certificate))
        };

        let result = tokio::select! {
            result = result => result,
            never = self.ledger.keep_alive(&attempt) => match never {},
        };
        let certificate = match result {
            Ok(certificate) => certificate,
            Err(error) => return Err(self.ledger.fail(&attempt, &error).await.into()),
        };
        self.ledger.finish(&attempt).await;

        if let Some(certificate) = certificate {
            let expiry = jiff::Timestamp::from_second(certificate.not_after)?;
            tracing::info!(secret = %key, %expiry, "stored a new certificate");
            let message =
                format!("Secret {:?} has a new certificate, valid until {expiry}.", key.name);
            for origin in origins {
                self.events.record(
                    origin.reference.clone(),
                    EventType::Normal,
                    "CertificateIssued",
                    &message,
                );
            }
        }
        Ok(now)
    }

    /// Asks the CA when to renew (ARI, RFC 9773). Returns `None` if it does not say.
    async fn renewal_advice(&self, certificate: &Certificate) -> Option<RenewalAdvice> {
        let id = CertificateIdentifier::try_from(certificate.key.end_entity_cert().ok()?)
            .ok()?
            .into_owned();
        let account = self.server.account(&self.ledger).await.ok()?;
        let (info, retry_after) = account.renewal_info(&id).await.ok()?;

        // All hosts must pick the same point of the window, and the serial number is random enough.
        let start = info.suggested_window.start.unix_timestamp();
        let length = (info.suggested_window.end.unix_timestamp() - start).max(1);
        let offset =
            id.serial.bytes().fold(0, |offset, byte| (offset * 256 + i64::from(byte)) % length);
        let recheck_seconds = retry_after.as_secs().try_into().unwrap_or(RECHECK_SECONDS);
        Some(RenewalAdvice { certificate: id, renew_at: start + offset, recheck_seconds })
    }

    async fn read_secret(&self, key: &Key) -> Result<Option<Secret>, client::Error> {
        match self.client.get(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Writes a certificate to a Secret, whose other keys and metadata stay.
    async fn store(&self, key: &Key, issued: &IssuedCertificate) -> anyhow::Result<()> {
        let deadline = self.clock.monotonic() + STORE_TIMEOUT;
        loop {
            let Err(error) = self.try_store(key, issued).await else { return Ok(()) };
            let is_transient = |error: &client::Error| {
                error.is_unavailable() || error.is_conflict() || error.is_already_exists()
            };
            if !error.downcast_ref().is_some_and(is_transient) || self.clock.monotonic() >= deadline
            {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn try_store(&self, key: &Key, issued: &IssuedCertificate) -> anyhow::Result<()> {
        let existing = self.read_secret(key).await?;
        existing.as_ref().map_or(Ok(()), ensure_replaceable)?;

        let mut secret = existing.clone().unwrap_or_default();
        secret.metadata.namespace = Some(key.namespace.clone());
        secret.metadata.name = Some(key.name.clone());
        secret
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(ACME_DIRECTORY.to_owned(), self.config.directory.clone());
        secret.type_.get_or_insert_with(|| "kubernetes.io/tls".to_owned());
        for (name, text) in [(CERTIFICATE_KEY, &issued.chain), (PRIVATE_KEY_KEY, &issued.key)] {
            secret
                .data
                .get_or_insert_default()
                .insert(name.to_owned(), ByteString(text.clone().into_bytes()));
        }

        match existing {
            Some(_) => self.client.update(&secret).await?,
            None => self.client.create(&secret).await?,
        };
        Ok(())
    }
}

struct RenewalAdvice {
    certificate: CertificateIdentifier<'static>,
    /// In Unix seconds.
    renew_at: i64,
    recheck_seconds: i64,
}

fn annotation<'a>(secret: &'a Secret, key: &str) -> Option<&'a String> {
    secret.metadata.annotations.as_ref()?.get(key)
}

/// A Secret that neither this controller nor cert-manager has written may be the only copy of a key.
fn ensure_replaceable(secret: &Secret) -> anyhow::Result<()> {
    if annotation(secret, ACME_DIRECTORY).or(annotation(secret, CERT_MANAGER_ANNOTATION)).is_none()
    {
        bail!(
            "the Secret exists and does not come from ACME, so it is not replaced. Delete it, or name another one"
        );
    }
    ensure!(secret.immutable != Some(true), "the Secret is immutable. Delete it");
    Ok(())
}
