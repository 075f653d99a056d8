//! The Secret with the webhook and the heartbeat URL, and the requests to them. No error has a URL,
//! because that is a credential.

use std::error::Error;
use std::time::Duration;

use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::ClientTls;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kinds::condition::printable;
use kinds::notification_report::{
    CA_KEY, CLUSTER_NAME_KEY, FORMAT_KEY, FORMATS, HEARTBEAT_KEY, URL_KEY,
};
use reqwest::{Client, RequestBuilder, StatusCode, Url};
use sha2::{Digest as _, Sha256};

use super::formats::Format;
use super::ledger::Message;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ALERTS_PATH: &str = "/api/v2/alerts";

#[derive(Debug, thiserror::Error)]
pub(super) enum NotifyError {
    #[error("no webhook or heartbeat URL is set")]
    NoUrl,
    #[error("the setting {0:?} is unknown")]
    UnknownKey(String),
    #[error("the setting {0:?} is invalid")]
    InvalidValue(&'static str),
    #[error("there is no valid CA certificate in the settings or on the host")]
    NoCa,
    #[error("cannot reach the {target}: {cause}")]
    Unreachable { target: &'static str, cause: String },
    #[error("the {target} responds with {status}")]
    Rejected { target: &'static str, status: StatusCode, retry_after: Option<Duration> },
}

pub(super) struct Settings {
    pub(super) format: Format,
    webhook: Option<Url>,
    heartbeat: Option<Url>,
    cluster_name: String,
    ca: Option<String>,
}

impl Settings {
    pub(super) fn parse(secret: &Secret) -> Result<Self, NotifyError> {
        let mut data = secret.data.clone().unwrap_or_default();
        let mut take = |key: &str| {
            data.remove(key).map(|value| String::from_utf8_lossy(&value.0).trim().to_owned())
        };
        let url = |key, text: String| {
            let url = Url::parse(&text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
            url.ok_or(NotifyError::InvalidValue(key))
        };

        let format = Format::parse(take(FORMAT_KEY).as_deref().unwrap_or(FORMATS[0]));
        let mut settings = Self {
            format: format.ok_or(NotifyError::InvalidValue(FORMAT_KEY))?,
            webhook: take(URL_KEY).map(|text| url(URL_KEY, text)).transpose()?,
            heartbeat: take(HEARTBEAT_KEY).map(|text| url(HEARTBEAT_KEY, text)).transpose()?,
            cluster_name: printable(take(CLUSTER_NAME_KEY).as_deref().unwrap_or("Ironclad")),
            ca: take(CA_KEY),
        };

        if let Some(key) = data.into_keys().next() {
            return Err(NotifyError::UnknownKey(key));
        }
        if settings.webhook.is_none() && settings.heartbeat.is_none() {
            return Err(NotifyError::NoUrl);
        }
        if settings.format == Format::Alertmanager
            && let Some(url) = &mut settings.webhook
        {
            let base = url.path().trim_end_matches('/').trim_end_matches(ALERTS_PATH);
            url.set_path(&format!("{base}{ALERTS_PATH}"));
        }
        Ok(settings)
    }

    pub(super) fn has_webhook(&self) -> bool {
        self.webhook.is_some()
    }

    /// Identifies the webhook without revealing it.
    pub(super) fn receiver(&self) -> String {
        let url = self.webhook.as_ref().map_or("", Url::as_str);
        format!("{:.8}", hex::encode(Sha256::digest(format!("{url} {:?}", self.format))))
    }

    /// Sends a message to the webhook, if there is one.
    pub(super) async fn post(&self, message: &Message, now: Timestamp) -> Result<(), NotifyError> {
        let Some(url) = &self.webhook else { return Ok(()) };
        let payload = self.format.render(&self.cluster_name, message, now);

        let mut request = self.client(url)?.post(url.clone()).body(payload.body);
        for (name, value) in payload.headers {
            request = request.header(name, value);
        }
        send("webhook", request, now).await
    }

    /// Requests the heartbeat URL, if there is one.
    pub(super) async fn ping(&self, now: Timestamp) -> Result<(), NotifyError> {
        let Some(url) = &self.heartbeat else { return Ok(()) };
        send("heartbeat URL", self.client(url)?.get(url.clone()), now).await
    }

    /// It follows no redirect, which would turn a POST into a GET that seems to succeed.
    fn client(&self, url: &Url) -> Result<Client, NotifyError> {
        // Plain HTTP must also work on a host without CA certificates.
        let verification = if url.scheme() == "http" {
            ServerVerification::InsecureSkip
        } else {
            ServerVerification::Verify
        };
        let tls = ClientTls { ca: self.ca.clone().unwrap_or_default(), ..ClientTls::default() };
        let tls = client_tls_config(&tls, verification).map_err(|_| NotifyError::NoCa)?;

        Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("ironclad/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|_| NotifyError::InvalidValue(CA_KEY))
    }
}

/// Parses `Retry-After`, which has seconds or a date (RFC 9110, section 10.2.3).
fn parse_retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.trim().parse() {
        return Some(Duration::from_secs(seconds));
    }
    let time = jiff::fmt::rfc2822::parse(value).ok()?.timestamp();
    time.duration_since(now).try_into().ok()
}

async fn send(
    target: &'static str,
    request: RequestBuilder,
    now: Timestamp,
) -> Result<(), NotifyError> {
    let response = request.send().await.map_err(|error| {
        let error = error.without_url();
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        NotifyError::Unreachable { target, cause: printable(&cause.to_string()) }
    })?;

    let status = response.status();
    if status.is_success() {
        return Ok(());
    }

    let header = response.headers().get(reqwest::header::RETRY_AFTER);
    let retry_after = header.and_then(|value| parse_retry_after(value.to_str().ok()?, now));
    Err(NotifyError::Rejected { target, status, retry_after })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn settings_give_the_webhook_or_an_error_without_the_url() {
        for (entries, expected) in [
            ("url=https://a.example/hook", "https://a.example/hook"),
            (
                "url=http://a.example:9093 format=alertmanager",
                "http://a.example:9093/api/v2/alerts",
            ),
            (
                "url=http://a.example/am/api/v2/alerts format=alertmanager",
                "http://a.example/am/api/v2/alerts",
            ),
            ("url=file:///secret", "the setting \"url\" is invalid"),
            ("url=http://a.example format=mail", "the setting \"format\" is invalid"),
            (
                "url=http://a.example heartbeat=http://b.example",
                "the setting \"heartbeat\" is unknown",
            ),
            ("format=json", "no webhook or heartbeat URL is set"),
        ] {
            let pairs = entries.split(' ').filter_map(|entry| entry.split_once('='));
            let data =
                pairs.map(|(key, value)| (key.to_owned(), ByteString(value.into()))).collect();

            let result = Settings::parse(&Secret { data: Some(data), ..Secret::default() });
            assert_eq!(
                result.map_or_else(
                    |error| error.to_string(),
                    |settings| settings.webhook.unwrap().into()
                ),
                expected
            );
        }
    }

    #[test]
    fn retry_after_has_seconds_or_a_date() {
        for (value, expected) in
            [("90", Some(90)), ("Thu, 01 Jan 1970 00:02:00 GMT", Some(120)), ("soon", None)]
        {
            let parsed = parse_retry_after(value, Timestamp::UNIX_EPOCH);
            assert_eq!(parsed, expected.map(Duration::from_secs), "{value}");
        }
    }
}
