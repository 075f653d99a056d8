//! The authenticators that depend on other systems, and that an administrator configures: JWT
//! issuers, the token webhook and the front proxy.

use std::sync::Arc;

use arc_swap::ArcSwap;
use auth::User;
use config_file::ConfigFile;
use daemon::{Clock, Context};

use super::configuration::{AnonymousAccess, CompiledConfiguration, ServerSettings};
use super::jwt::key_set::RemoteKeySet;
use super::jwt::{self, JwtAuthenticator, JwtError, JwtIssuer};
use super::request_header::RequestHeaderAuthenticator;
use super::token_webhook::TokenWebhook;
use crate::config::Config;
use crate::config_reload::load_and_watch;

const SETTING: &str = "authentication.config_file";

/// The configured authenticators. By default there are none.
#[derive(Debug)]
pub(crate) struct ExternalAuthenticators {
    active: Arc<ArcSwap<ActiveConfiguration>>,
    pub(super) token_webhook: Option<TokenWebhook>,
    pub(super) request_header: Option<RequestHeaderAuthenticator>,
}

/// The current contents of the AuthenticationConfiguration file.
#[derive(Debug, Default)]
struct ActiveConfiguration {
    jwt: Vec<JwtAuthenticator>,
    anonymous: AnonymousAccess,
}

impl ExternalAuthenticators {
    /// Reads the configuration, and starts following changes to its file. `client_ca` is the PEM
    /// bundle that verifies ordinary clients.
    ///
    /// # Errors
    ///
    /// Fails if a file or setting is invalid, but not if an issuer or webhook is unreachable.
    pub(crate) fn load(config: &Config, client_ca: &str, ctx: &Context) -> anyhow::Result<Self> {
        let settings = server_settings(config);
        let config = &config.authentication;

        let token_webhook = TokenWebhook::load(&config.token_webhook, ctx.clock.clone())?;
        let request_header = RequestHeaderAuthenticator::load(&config.request_header, client_ca)?;

        let initial = CompiledConfiguration::without_file(&settings);
        let initial = ActiveConfiguration::default().replaced_by(initial, ctx);
        let active = Arc::new(ArcSwap::from_pointee(initial));

        if let Some(path) = &config.config_file {
            let active = active.clone();
            let task_ctx = ctx.clone();
            load_and_watch(SETTING, path, ctx, move |file| {
                let compiled = CompiledConfiguration::parse(file, &settings)?;
                active.store(Arc::new(active.load().replaced_by(compiled, &task_ctx)));
                Ok(())
            })?;
        }

        Ok(Self { active, token_webhook, request_header })
    }

    /// Checks what [`Self::load`] reads, without contacting the issuers.
    pub(crate) fn check_files(config: &Config, client_ca: &str) -> anyhow::Result<()> {
        let settings = server_settings(config);
        let config = &config.authentication;

        TokenWebhook::load(&config.token_webhook, Clock::system())?;
        RequestHeaderAuthenticator::load(&config.request_header, client_ca)?;
        if let Some(path) = &config.config_file {
            CompiledConfiguration::parse(&ConfigFile::read(SETTING, path)?, &settings)?;
        }
        Ok(())
    }

    /// Returns the CA bundle of the front proxy as PEM, if one is configured.
    pub(crate) fn front_proxy_ca(&self) -> Option<&str> {
        self.request_header.as_ref().map(|authenticator| authenticator.ca.as_str())
    }

    /// Returns whether a request for this URL path may be anonymous.
    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        self.active.load().anonymous.allows(path)
    }

    /// Authenticates a JWT. Returns `None` if the token is not from a configured issuer.
    pub(super) async fn authenticate_jwt(
        &self,
        token: &str,
        now: jiff::Timestamp,
    ) -> Option<Result<User, JwtError>> {
        let issuer = jwt::unverified_issuer(token)?;
        let active = self.active.load_full();
        let authenticator = active.jwt.iter().find(|jwt| jwt.issuer.source.issuer == issuer)?;

        Some(authenticator.authenticate(token, now).await)
    }
}

fn server_settings(config: &Config) -> ServerSettings {
    let own_issuer = config.tokens.issuer.clone();
    ServerSettings { own_issuer, anonymous: config.authentication.anonymous }
}

impl ActiveConfiguration {
    /// Activates `next`. An unchanged issuer keeps its keys, because it may be unreachable now.
    fn replaced_by(&self, next: CompiledConfiguration, ctx: &Context) -> Self {
        let activate = |issuer: JwtIssuer| {
            let keys = match self.jwt.iter().find(|old| old.issuer.source == issuer.source) {
                Some(old) => old.keys.clone(),
                None => Arc::new(RemoteKeySet::start(issuer.source.clone(), ctx)),
            };
            JwtAuthenticator { issuer, keys }
        };

        Self { jwt: next.issuers.into_iter().map(activate).collect(), anonymous: next.anonymous }
    }
}
