//! The audit log: records who did what, in Kubernetes' event format.
//!
//! The filters in `endpoints::filters::audit` run each request in an [`AuditContext`]. Code anywhere
//! below them adds to it through [`annotate`] or [`current`], which do nothing while auditing is
//! off. The last event is written when the context is dropped, so a request is recorded even if it
//! panics or its client disconnects.
//!
//! Upstream: `k8s.io/apiserver/pkg/audit`.

mod event;
mod log_file;
mod policy;
mod webhook;

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::User;
use config_file::{ConfigFile, ConfigFileError};
use daemon::metrics::CounterVec;
use daemon::{Clock, Context, PermanentError};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::config::{AuditConfig, AuditLogMode};
use crate::egress::kubeconfig_webhook::KubeconfigWebhook;
use event::Event;
use log_file::LogFile;
use policy::{Stage, Verdict};
use webhook::WebhookBackend;

pub(crate) use event::{Operation, Origin, truncate};
pub(crate) use policy::{Level, Policy};

const DEFAULT_POLICY: &str = include_str!("../../../deploy/audit-policy.yaml");

/// A request or response body that is larger than this is not recorded.
pub(crate) const MAX_OBJECT_BYTES: usize = 4 << 20;

/// Maximum size of the value of an annotation.
const MAX_ANNOTATION_BYTES: usize = 64 << 10;
/// Maximum number of annotations of one event.
const MAX_ANNOTATIONS: usize = 256;

/// Marks an event whose body was too large to record.
pub(crate) const TRUNCATED_ANNOTATION: &str = "audit.k8s.io/truncated";

/// On the event of a batch item, the `auditID` of the gRPC call.
const BATCH_ANNOTATION: &str = "ironclad.io/batch-audit-id";

tokio::task_local! {
    static CURRENT: Arc<AuditContext>;
}

/// Returns the context of the running request, or `None` if auditing is off.
pub(crate) fn current() -> Option<Arc<AuditContext>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Adds an annotation to the events of the running request. `value` is called only if they are
/// recorded. The first value for a key stays.
pub(crate) fn annotate<V: AsRef<str>>(key: &str, value: impl FnOnce() -> V) {
    if let Some(context) = current().filter(|context| context.records(Level::Metadata)) {
        context.annotate(key, value().as_ref());
    }
}

/// Returns a new random `auditID`.
pub(crate) fn new_id() -> String {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// The policy and the backends.
#[derive(Debug)]
pub(crate) struct Auditor {
    policy: Policy,
    log: Option<Mutex<LogOutput>>,
    log_mode: AuditLogMode,
    /// Whether the last write to the log failed. Only changes are logged.
    is_log_failing: AtomicBool,
    webhook: Option<Arc<WebhookBackend>>,
    events: Counter,
    log_errors: Counter,
    rejected_requests: Counter,
    clock: Clock,
}

#[derive(Debug)]
enum LogOutput {
    File(LogFile),
    Stdout,
}

impl Auditor {
    /// Reads the policy and opens the backends. Returns `None` if auditing is off.
    ///
    /// # Errors
    ///
    /// Fails if the settings or a file are invalid, or the log cannot be opened.
    pub(crate) fn start(
        config: &AuditConfig,
        ctx: &Context,
    ) -> Result<Option<Self>, PermanentError> {
        config.validate()?;
        if !config.is_enabled() {
            return Ok(None);
        }

        // Under systemd, the working directory is the state directory.
        let config = &mut config.clone();
        config.default_log_to(Path::new("."));

        let policy = load_policy(config).map_err(ConfigFileError::into_permanent)?;
        let log = match config.log.path.as_deref() {
            None => None,
            Some(path) if path == Path::new("-") => Some(LogOutput::Stdout),
            Some(path) => {
                let file = LogFile::open(path, &config.log, ctx.clock.now()).map_err(|error| {
                    PermanentError(format!(
                        "cannot open the audit log {}: {error}. Set apiserver.audit.log.path to a \
                         file that the API server may write.",
                        path.display()
                    ))
                })?;
                Some(LogOutput::File(file))
            }
        };

        let errors = CounterVec::<1>::default();
        let errors_of =
            |plugin: &'static str| errors.get_or_create_owned(&[("plugin", plugin.into())]);
        let client = load_webhook(config).map_err(ConfigFileError::into_permanent)?;
        let webhook = client.map(|client| {
            WebhookBackend::start(client, &config.webhook, errors_of("webhook"), ctx)
        });

        let auditor = Self {
            policy,
            log: log.map(Mutex::new),
            log_mode: config.log.mode,
            is_log_failing: AtomicBool::new(false),
            webhook,
            events: Counter::default(),
            log_errors: errors_of("log"),
            rejected_requests: Counter::default(),
            clock: ctx.clock.clone(),
        };

        let metrics = &ctx.metrics;
        metrics.register("apiserver_audit_event", "Number of audit events", auditor.events.clone());
        metrics.register(
            "apiserver_audit_error",
            "Number of lost audit events, by backend",
            errors,
        );
        metrics.register(
            "apiserver_audit_requests_rejected",
            "Number of requests that were rejected because the audit log failed",
            auditor.rejected_requests.clone(),
        );

        Ok(Some(auditor))
    }

    /// Checks what [`Self::start`] reads, without opening the log.
    pub(crate) fn check_files(config: &AuditConfig) -> anyhow::Result<()> {
        config.validate()?;
        if config.is_enabled() {
            load_policy(config)?;
            load_webhook(config)?;
        }
        Ok(())
    }

    /// Starts the context of a request.
    pub(crate) fn begin(self: &Arc<Self>, origin: Origin) -> Arc<AuditContext> {
        let state = State { event: Event::new(origin), verdict: Verdict::default() };
        Arc::new(AuditContext { auditor: self.clone(), state: Mutex::new(state) })
    }

    /// Passes an event to the backends if the policy asks for its stage.
    fn record(&self, state: &State, stage: Stage) {
        if !state.verdict.records(stage) {
            return;
        }

        let now = self.clock.now();
        let mut line = state.event.encode(state.verdict.level.as_str(), stage.as_str(), now);
        self.events.inc();

        if let Some(webhook) = &self.webhook {
            webhook.enqueue(line.clone());
        }

        let Some(log) = &self.log else { return };
        line.push(b'\n');
        let written = match &mut *log.lock() {
            LogOutput::File(file) => file.append(&line, now),
            LogOutput::Stdout => std::io::stdout().write_all(&line),
        };

        let was_failing = self.is_log_failing.swap(written.is_err(), Ordering::Relaxed);
        match written {
            Ok(()) if was_failing => tracing::info!("the audit log is writable again"),
            Ok(()) => {}
            Err(error) => {
                self.log_errors.inc();
                if !was_failing {
                    tracing::error!(%error, "failed to write the audit log");
                }
            }
        }
    }
}

fn load_policy(config: &AuditConfig) -> Result<Policy, ConfigFileError> {
    Policy::parse(&match &config.policy_file {
        None => ConfigFile::from_text("audit.enabled", "the default audit policy", DEFAULT_POLICY),
        Some(path) => ConfigFile::read("audit.policy_file", path)?,
    })
}

fn load_webhook(config: &AuditConfig) -> Result<Option<KubeconfigWebhook>, ConfigFileError> {
    let path = config.webhook.config_file.as_deref();
    path.map(|path| KubeconfigWebhook::load("audit.webhook.config_file", path)).transpose()
}

/// Collects the event of one request, or of one item of a gRPC batch.
#[derive(Debug)]
pub(crate) struct AuditContext {
    auditor: Arc<Auditor>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    event: Event,
    /// Records nothing until the operation is known.
    verdict: Verdict,
}

impl AuditContext {
    /// Runs `work` with this as the [`current`] context.
    pub(crate) fn scope<F: Future>(
        self: &Arc<Self>,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    /// Returns the context for one item of this batch call.
    pub(crate) fn begin_item(&self) -> Arc<Self> {
        let batch = &self.state.lock().event;
        let item = self.auditor.begin(Origin { audit_id: new_id(), ..batch.origin.clone() });

        let mut state = item.state.lock();
        state.event.user.clone_from(&batch.user);
        state.event.impersonated_user.clone_from(&batch.impersonated_user);
        state.event.annotations.clone_from(&batch.annotations);
        state.event.annotations.insert(BATCH_ANNOTATION.into(), batch.origin.audit_id.clone());

        drop(state);
        item
    }

    /// Records the authenticated user, to whom the policy applies.
    pub(crate) fn set_user(&self, user: Arc<User>) {
        self.state.lock().event.user = Some(user);
    }

    pub(crate) fn set_impersonated_user(&self, user: Arc<User>) {
        self.state.lock().event.impersonated_user = Some(user);
    }

    /// Returns whether the request was authenticated.
    pub(crate) fn has_user(&self) -> bool {
        self.state.lock().event.user.is_some()
    }

    /// Returns whether [`Self::set_operation`] has been called.
    pub(crate) fn has_operation(&self) -> bool {
        self.state.lock().event.operation.is_some()
    }

    /// Applies the policy to the request, and records `RequestReceived`. Later calls do nothing.
    ///
    /// # Errors
    ///
    /// Returns 500 in the `blocking-strict` mode if the log is failing. The request must not run.
    pub(crate) fn set_operation(&self, operation: Operation) -> Result<(), ApiError> {
        let auditor = &self.auditor;
        let mut state = self.state.lock();
        if state.event.operation.is_some() {
            return Ok(());
        }

        state.verdict = auditor.policy.evaluate(state.event.user.as_deref(), &operation);
        state.event.operation = Some(operation);
        auditor.record(&state, Stage::RequestReceived);

        // The event of the rejection tests the log again, even if the policy omits this stage.
        if auditor.log_mode == AuditLogMode::BlockingStrict
            && state.verdict.level != Level::None
            && auditor.is_log_failing.load(Ordering::Relaxed)
        {
            auditor.rejected_requests.inc();
            return Err(ApiError::Internal("failed to store audit event".into()));
        }

        Ok(())
    }

    /// Applies the policy to a request that ended before its operation was set. It has no
    /// `RequestReceived` event.
    pub(crate) fn set_finished_operation(&self, operation: Operation) {
        let mut state = self.state.lock();
        state.verdict = self.auditor.policy.evaluate(state.event.user.as_deref(), &operation);
        state.event.operation = Some(operation);
    }

    /// Returns whether the policy asks for at least `level`.
    pub(crate) fn records(&self, level: Level) -> bool {
        self.state.lock().verdict.level >= level
    }

    /// Adds an annotation, unless its key is taken.
    pub(crate) fn annotate(&self, key: &str, value: &str) {
        let annotations = &mut self.state.lock().event.annotations;
        if annotations.len() < MAX_ANNOTATIONS {
            let value = || event::truncate(value, MAX_ANNOTATION_BYTES).to_owned();
            annotations.entry(key.to_owned()).or_insert_with(value);
        }
    }

    /// Records the authorizer's decision. If a request is checked more than once, the last one counts.
    pub(crate) fn set_authorization(&self, decision: &str, reason: &str) {
        let reason = event::truncate(reason, MAX_ANNOTATION_BYTES);
        let annotations = &mut self.state.lock().event.annotations;
        annotations.insert("authorization.k8s.io/decision".into(), decision.into());
        annotations.insert("authorization.k8s.io/reason".into(), reason.into());
    }

    /// Records the name of an object that the request creates, which its path does not have.
    pub(crate) fn set_created_name(&self, name: &str) {
        let operation = &mut self.state.lock().event.operation;
        if let Some(operation) = operation.as_mut().filter(|operation| operation.name.is_empty())
            && operation.verb == "create"
        {
            name.clone_into(&mut operation.name);
        }
    }

    /// Records the request body. Call it only at [`Level::Request`] and above.
    pub(crate) fn set_request_object(&self, object: Value) {
        let mut state = self.state.lock();
        state.event.request_object = Some(apply_verdict(state.verdict, object));
    }

    /// Records the response body. Call it only at [`Level::RequestResponse`].
    pub(crate) fn set_response_object(&self, object: Value) {
        let mut state = self.state.lock();
        state.event.response_object = Some(apply_verdict(state.verdict, object));
    }

    /// Records the HTTP status code and, after a failure, the `Status`.
    pub(crate) fn set_status(&self, code: u16, failure: Option<&Value>) {
        let mut state = self.state.lock();
        let mut status = event::response_status(code, failure);

        // The error of a write may quote its body, such as the data of an invalid Secret.
        let verb = state.event.operation.as_ref().map(|operation| operation.verb.as_str());
        let has_body = !matches!(verb, Some("get" | "list" | "watch" | "delete"));
        let may_quote_body = has_body && !matches!(code, 401 | 404 | 409 | 429);
        if may_quote_body && state.verdict.level < Level::Request {
            status.remove_at(&["message"]);
        }

        state.event.response_status = Some(status);
    }

    /// Returns whether [`Self::set_status`] has been called.
    pub(crate) fn has_status(&self) -> bool {
        self.state.lock().event.response_status.is_some()
    }

    /// Records `ResponseStarted` for a long-running request.
    pub(crate) fn record_response_started(&self) {
        self.auditor.record(&self.state.lock(), Stage::ResponseStarted);
    }
}

/// Removes `managedFields` from an object or the items of a list, if the policy says so.
fn apply_verdict(verdict: Verdict, mut object: Value) -> Value {
    if verdict.omit_managed_fields {
        object.remove_at(&["metadata", "managedFields"]);
        if let Some(Value::Array(items)) = object.get_mut("items") {
            items.iter_mut().for_each(|item| drop(item.remove_at(&["metadata", "managedFields"])));
        }
    }

    object
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        let is_panic = std::thread::panicking();

        if state.event.response_status.is_none() {
            let error = match is_panic {
                true => ApiError::Internal("the request handler panicked".into()),
                false => ApiError::Timeout {
                    message: "the request was cancelled, and may have taken effect".into(),
                    retry_after_s: None,
                },
            };
            let status = event::response_status(error.status().0, Some(&error.to_status()));
            state.event.response_status = Some(status);
        }

        // Upstream records a failed authentication in the stage `ResponseStarted`.
        let stage = match &state.event.user {
            _ if is_panic => Stage::Panic,
            None => Stage::ResponseStarted,
            Some(_) => Stage::ResponseComplete,
        };
        self.auditor.record(state, stage);
    }
}
