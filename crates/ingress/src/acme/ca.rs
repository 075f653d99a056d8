//! The conversation with the CA: the account, and orders.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use client::Client;
use daemon::Clock;
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, CertificateIdentifier, ChallengeType,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::sync::Mutex;
use well_known::annotations::ACME_DIRECTORY;
use well_known::ingress_nodes::NAMESPACE;

use super::dns01::{DnsUpdater, TxtRecord};
use super::http::AcmeHttpClient;
use super::ledger::Ledger;
use crate::config::AcmeConfig;
use crate::inputs::secrets;
use crate::routing::hostname::parent_wildcard;

const ACCOUNT_KEY: &str = "account.json";

/// With the time to store the result, this must be less than the ledger's first backoff.
const ORDER_TIMEOUT: Duration = Duration::from_secs(210);

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));

/// Both in PEM.
pub(super) struct IssuedCertificate {
    pub(super) chain: String,
    pub(super) key: String,
}

pub(super) struct AcmeServer {
    directory: String,
    /// A `mailto:` URL.
    contact: Option<String>,
    external_account: Option<ExternalAccountKey>,
    http: AcmeHttpClient,
    dns: Option<DnsUpdater>,
    account: Mutex<Option<Account>>,
    client: Client,
}

/// Returns whether an address is in a domain of RFC 2606. Let's Encrypt rejects those, but needs none.
fn is_example_address(email: &str) -> bool {
    ["@example.com", "@example.net", "@example.org"].iter().any(|domain| email.ends_with(domain))
}

/// Leaves out the names that a wildcard among them covers. Let's Encrypt rejects an order with both.
pub(super) fn without_covered(hosts: &BTreeSet<String>) -> BTreeSet<String> {
    let is_covered = |host: &str| parent_wildcard(host).is_some_and(|wide| hosts.contains(&wide));
    hosts.iter().filter(|host| !is_covered(host)).cloned().collect()
}

impl AcmeServer {
    pub(super) fn new(
        config: &AcmeConfig,
        email: &str,
        client: Client,
        clock: Clock,
    ) -> anyhow::Result<Self> {
        let external_account = config.eab_key_id.clone().zip(config.read_eab_key()?);
        Ok(Self {
            directory: config.directory.clone(),
            contact: (!is_example_address(email)).then(|| format!("mailto:{email}")),
            external_account: external_account.map(|(id, key)| ExternalAccountKey::new(id, &key)),
            http: AcmeHttpClient::new(config.read_ca()?),
            dns: DnsUpdater::new(&config.dns01, clock)?,
            account: Mutex::default(),
            client,
        })
    }

    fn dns_updater(&self, namespace: &str, host: &str) -> Option<&DnsUpdater> {
        self.dns.as_ref().filter(|dns| dns.serves(namespace, host))
    }

    /// Returns the hosts that do not use DNS-01.
    pub(super) fn http01_hosts<'a>(
        &self,
        namespace: &str,
        hosts: &'a BTreeSet<String>,
    ) -> anyhow::Result<Vec<&'a String>> {
        let by_http =
            Vec::from_iter(hosts.iter().filter(|host| self.dns_updater(namespace, host).is_none()));
        if let Some(wildcard) = by_http.iter().find(|host| host.starts_with('*')) {
            bail!(
                "{wildcard} needs DNS-01. Add its zone and this namespace to the setting ingress.acme.dns01"
            );
        }
        Ok(by_http)
    }

    /// Each directory has an account of its own.
    fn account_secret(&self) -> String {
        format!("ironclad-acme-{:.12}", hex::encode(Sha256::digest(&self.directory)))
    }

    fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.http.clone()))
    }

    /// Returns the cluster's account, which is created on first use.
    pub(super) async fn account(&self, ledger: &Ledger) -> anyhow::Result<Account> {
        let mut cached = self.account.lock().await;
        if let Some(account) = &*cached {
            return Ok(account.clone());
        }

        let name = self.account_secret();
        let secret = match self.client.get::<Secret>(NAMESPACE, &name).await {
            Err(error) if error.is_not_found() => self.create_account(ledger).await?,
            result => result?,
        };
        let credentials =
            secrets::value(&secret, ACCOUNT_KEY).and_then(|json| Ok(serde_json::from_slice(json)?));
        let credentials = credentials
            .with_context(|| format!("the ACME account in Secret {NAMESPACE}/{name} is invalid"))?;
        let account = self
            .builder()
            .from_credentials(credentials)
            .await
            .map_err(|error| self.describe(error))?;

        // The address may have changed since the account was created.
        if let Err(error) = account.update_contacts(self.contact.as_deref().as_slice()).await {
            tracing::info!(%error, "failed to update the contact address of the ACME account");
        }
        Ok(cached.insert(account).clone())
    }

    async fn create_account(&self, ledger: &Ledger) -> anyhow::Result<Secret> {
        // A CA that cannot be reached must not cause the ledger's long backoff.
        self.http.check_directory(&self.directory).await?;

        // Corrected settings get a new entry, and with it a new attempt at once.
        let contact = self.contact.as_deref();
        let settings =
            format!("account {} {}", contact.unwrap_or_default(), self.external_account.is_some());
        let attempt = ledger.begin("", &[settings].into()).await?;
        let creating = async {
            let account = NewAccount {
                contact: contact.as_slice(),
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            let created = self
                .builder()
                .create(&account, self.directory.clone(), self.external_account.as_ref())
                .await;
            let (_, credentials) = created.map_err(|error| self.describe(error))?;

            let data =
                json!({ACCOUNT_KEY: k8s_openapi::ByteString(serde_json::to_vec(&credentials)?)});
            let metadata = json!({"namespace": NAMESPACE, "name": self.account_secret(), "annotations": {ACME_DIRECTORY: self.directory}});
            anyhow::Ok(
                self.client
                    .create(&client::json::from_value(json!({"metadata": metadata, "data": data}))?)
                    .await?,
            )
        };

        match creating.await.context("cannot create an ACME account") {
            Ok(secret) => {
                ledger.finish(&attempt).await;
                Ok(secret)
            }
            Err(error) => Err(ledger.fail(&attempt, &error).await.into()),
        }
    }

    /// Turns the library's error into one without its prefixes.
    fn describe(&self, error: instant_acme::Error) -> anyhow::Error {
        let instant_acme::Error::Api(problem) = error else { return error.into() };
        let kind =
            problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or("error");
        let detail = problem.detail.as_deref().unwrap_or_default();
        match kind {
            "accountDoesNotExist" => anyhow!(
                "the CA does not know the account. Delete Secret {NAMESPACE}/{}",
                self.account_secret()
            ),
            _ => anyhow!("the CA reports {kind}: {detail}"),
        }
    }

    /// Orders a certificate with a new key.
    pub(super) async fn order(
        &self,
        account: &Account,
        namespace: &str,
        hosts: &BTreeSet<String>,
        replaces: Option<CertificateIdentifier<'static>>,
    ) -> anyhow::Result<IssuedCertificate> {
        let mut records = Vec::new();
        let ordering = async {
            let identifiers = Vec::from_iter(hosts.iter().cloned().map(Identifier::Dns));
            let renewal = match replaces {
                Some(old) => {
                    account.new_order(&NewOrder::new(&identifiers).replaces(old)).await.ok()
                }
                None => None,
            };

            // The CA rejects `replaces` if an earlier order has used it.
            let mut order = match renewal {
                Some(order) => order,
                None => account.new_order(&NewOrder::new(&identifiers)).await?,
            };
            self.authorize(&mut order, namespace, hosts, &mut records).await?;
            let key = order.finalize().await?;
            anyhow::Ok(IssuedCertificate { chain: order.poll_certificate(&POLLING).await?, key })
        };
        let result = tokio::time::timeout(ORDER_TIMEOUT, ordering)
            .await
            .context("the CA takes too long")
            .flatten();

        if let Some(dns) = &self.dns {
            dns.remove(&records).await;
        }
        if result.is_err() {
            // An administrator may have replaced the account's Secret.
            self.account.lock().await.take();
        }
        result.map_err(|error| {
            error.downcast().map_or_else(|other| other, |error| self.describe(error))
        })
    }

    /// Completes the challenges of an order. Adds the DNS records that it has published to `records`.
    async fn authorize(
        &self,
        order: &mut Order,
        namespace: &str,
        hosts: &BTreeSet<String>,
        records: &mut Vec<TxtRecord>,
    ) -> anyhow::Result<()> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let host = authorization.identifier().to_string();
            ensure!(hosts.contains(&host), "the CA asks about {host}, which was not ordered");

            if let Some(dns) = self
                .dns_updater(namespace, &host)
                .filter(|_| authorization.status == AuthorizationStatus::Pending)
            {
                let challenge = authorization
                    .challenge(ChallengeType::Dns01)
                    .context("the CA does not offer DNS-01")?;
                records.push(TxtRecord { host, value: challenge.key_authorization().dns_value() });
                dns.publish(&records[records.len() - 1]).await?;
            }
        }
        if let Some(dns) = self.dns.as_ref().filter(|_| !records.is_empty()) {
            tokio::time::sleep(dns.propagation).await;
        }

        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let uses_dns =
                    self.dns_updater(namespace, &authorization.identifier().to_string()).is_some();
                let kind = if uses_dns { ChallengeType::Dns01 } else { ChallengeType::Http01 };
                authorization
                    .challenge(kind)
                    .context("the CA does not offer HTTP-01")?
                    .set_ready()
                    .await?;
            }
        }

        let status = order.poll_ready(&POLLING).await;
        if matches!(status, Ok(OrderStatus::Ready)) {
            return Ok(());
        }

        // The challenge's error says more than the order's.
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let challenges = &authorization.refresh().await?.challenges;
            if let Some(problem) = challenges.iter().find_map(|challenge| challenge.error.clone()) {
                return Err(instant_acme::Error::Api(problem).into());
            }
        }
        bail!("the CA has left the order in the state {}", format!("{:?}", status?).to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_has_no_name_that_its_wildcard_covers() {
        let hosts =
            ["*.shop.test", "a.b.shop.test", "shop.test", "www.shop.test"].map(String::from);
        assert_eq!(Vec::from_iter(without_covered(&hosts.clone().into())), hosts[..3]);
    }
}
