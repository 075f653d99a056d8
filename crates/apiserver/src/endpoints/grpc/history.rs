//! The `History` gRPC service, which shows each caller the changes of the objects that it may read.
//! Only a caller with [`HISTORY_VERB`] gets the values.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::codec::json;
use apimachinery::error::ApiError;
use auth::User;
use history_journal::summary::{ChangedField, Values, changed_fields, summarize};
use history_journal::{Record, scope_of};
use tokio::runtime::Handle;
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver::change::Operation;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{self as pb, ObjectKey};

use super::authorization::CallAuthorizer;
use super::{GrpcService, ResponseStream, authenticated_user, to_grpc_status};
use crate::audit;
use crate::authorization::backup_secrets;
use crate::authorization::rbac::Attributes;
use crate::endpoints::audit_details;
use crate::history::{HISTORY_VERB, History, HistoryError, UNDELETE_VERB};

const PURGE_VERB: &str = "purge";

/// A page ends with the change whose versions bring it to this size.
const MAX_PAGE_BYTES: usize = 4 << 20;

/// A change as its reader sees it.
pub(super) struct VisibleChange {
    pub(super) change: pb::Change,
    /// What an update changed.
    pub(super) fields: Vec<ChangedField>,
}

fn attributes<'a>(verb: &'a str, object: &'a ObjectKey) -> Attributes<'a> {
    Attributes {
        verb,
        group: &object.group,
        resource: &object.resource,
        namespace: scope_of(object),
        name: &object.name,
        ..Attributes::default()
    }
}

fn withheld_reason(object: &ObjectKey) -> String {
    let ObjectKey { group, resource, .. } = object;
    let resource = format!("{resource}.{group}");
    format!(
        "earlier versions need the verb {HISTORY_VERB:?} on {}, which you lack. Ask an administrator",
        resource.trim_end_matches('.')
    )
}

fn history_status(error: HistoryError) -> Status {
    match error {
        HistoryError::Api(error) => to_grpc_status(&error),
        HistoryError::Disabled => Status::failed_precondition(error.to_string()),
        HistoryError::Failed(_) => Status::data_loss(error.to_string()),
    }
}

/// Decides which records a user sees during one scan. It must be used on a blocking thread.
struct Visibility {
    history: Arc<History>,
    authorizer: Arc<CallAuthorizer>,
    user: Arc<User>,
    runtime: Handle,
    /// Whether the request names an object, which needs no `list`.
    is_named: bool,
    /// By verb, group, resource, namespace and name.
    decisions: HashMap<[String; 5], bool>,
}

impl Visibility {
    fn allows(&mut self, attributes: Attributes<'_>) -> bool {
        let Attributes { verb, group, resource, namespace, name, .. } = attributes;
        let key = [verb, group, resource, namespace, name].map(str::to_owned);

        let decide = || self.runtime.block_on(self.authorizer.allows(&self.user, &attributes));
        *self.decisions.entry(key).or_insert_with(decide)
    }

    fn is_visible(&mut self, record: &Record) -> bool {
        let get = attributes("get", record.object());
        let may_read = if self.is_named || backup_secrets::is_named_by(&get) {
            self.allows(get)
        } else {
            // A Namespace is the only object in its own history, so seeing it reveals no name.
            let is_own_scope = get.namespace != record.object().namespace;
            let any = Attributes { name: if is_own_scope { get.name } else { "" }, ..get };
            self.allows(any) && (is_own_scope || self.allows(Attributes { verb: "list", ..any }))
        };

        // Without a namespace, so that no RoleBinding of the name's new tenant can grant it.
        let undelete = Attributes {
            verb: UNDELETE_VERB,
            resource: "namespaces",
            name: record.scope(),
            ..Attributes::default()
        };
        may_read && (!self.history.is_in_former_namespace(record) || self.allows(undelete))
    }
}

impl GrpcService {
    /// Lists one page of changes as `user`, and the gaps.
    pub(super) async fn visible_changes(
        &self,
        user: Arc<User>,
        request: pb::ListChangesRequest,
    ) -> Result<(Vec<VisibleChange>, Vec<pb::Gap>), Status> {
        let object = request.object.clone().unwrap_or_default();
        let is_named = !object.name.is_empty();
        let selected = attributes(if is_named { "get" } else { "list" }, &object);
        self.authorizer
            .authorize_history(&user, &selected)
            .await
            .map_err(|error| to_grpc_status(&error))?;

        let history = &self.registry.history;
        let wants_versions = request.versions;
        let mut visibility = Visibility {
            history: history.clone(),
            authorizer: self.authorizer.clone(),
            user: user.clone(),
            runtime: Handle::current(),
            is_named,
            decisions: HashMap::new(),
        };
        let page = history.list(request, move |record| visibility.is_visible(record)).await;
        let page = page.map_err(history_status)?;

        let mut changes = Vec::new();
        let mut page_bytes = 0;
        for record in page.records {
            let recall = attributes(HISTORY_VERB, record.object());
            let is_allowed = self.authorizer.allows(&user, &recall).await;
            let values = if is_allowed { Values::Shown } else { Values::Withheld };
            let sends_versions = wants_versions && is_allowed;

            let mut visible = self.read_change(&record, sends_versions, values).await?;
            page_bytes += visible.change.before.len() + visible.change.after.len();

            let has_versions =
                matches!(visible.change.operation(), Operation::Update | Operation::Delete);
            if has_versions && !is_allowed {
                visible.change.unreadable = withheld_reason(record.object());
            }
            if !sends_versions {
                visible.change.before = bytes::Bytes::new();
                visible.change.after = bytes::Bytes::new();
            }

            changes.push(visible);
            if page_bytes >= MAX_PAGE_BYTES {
                break;
            }
        }

        Ok((changes, page.gaps))
    }

    /// Adds to a record its summary, and the versions that were read for it.
    async fn read_change(
        &self,
        record: &Record,
        wants_versions: bool,
        values: Values,
    ) -> Result<VisibleChange, Status> {
        let history = &self.registry.history;
        let former_namespace = history.is_in_former_namespace(record);
        let mut change = pb::Change { former_namespace, ..record.change.clone() };
        let mut fields = Vec::new();

        let is_update = change.operation() == Operation::Update;
        let is_wanted_deletion = wants_versions && change.operation() == Operation::Delete;
        if !is_update && !is_wanted_deletion {
            return Ok(VisibleChange { change, fields });
        }

        if wants_versions {
            // The audit log shows an old version of a Secret as a read of that Secret.
            let read = async {
                let get = attributes("get", record.object());
                audit_details::record_grpc_operation(&get, None)
                    .map_err(|error| to_grpc_status(&error))
            };
            audit_details::record_nested_call(audit::current().as_deref(), read).await?;
        }

        match history.versions(record).await {
            Ok(versions) => (change.before, change.after) = (versions.before, versions.after),
            Err(error) => change.unreadable = format!("{error:#}"),
        }
        if let (Ok(before), Ok(after)) = (json::parse(&change.before), json::parse(&change.after)) {
            fields = changed_fields(&before, &after, values);
            change.summary = summarize(&fields);
        }
        Ok(VisibleChange { change, fields })
    }
}

#[tonic::async_trait]
impl pb::history_server::History for GrpcService {
    type ListChangesStream = ResponseStream<pb::ListChangesReply>;

    async fn list_changes(
        &self,
        call: Call<pb::ListChangesRequest>,
    ) -> Result<Reply<Self::ListChangesStream>, Status> {
        let user = authenticated_user(&call)?;
        let slot = self.registry.history.begin_read(&user).await;
        let (changes, gaps) = self.visible_changes(user, call.into_inner()).await?;

        let changes = changes.into_iter().map(|visible| Item::Change(visible.change));
        let items = changes.chain(gaps.into_iter().map(Item::Gap));
        let replies = items.map(move |item| {
            let _held_until_sent = &slot;
            Ok(pb::ListChangesReply { item: Some(item) })
        });
        Ok(Reply::new(Box::pin(futures::stream::iter(replies))))
    }

    async fn purge(&self, call: Call<pb::PurgeRequest>) -> Result<Reply<pb::PurgeReply>, Status> {
        let user = authenticated_user(&call)?;
        let object = call.into_inner().object.unwrap_or_default();
        if object.resource.is_empty() || object.name.is_empty() {
            return Err(to_grpc_status(&ApiError::bad_request(
                "the resource and name are required",
            )));
        }

        // A tenant must not erase the record of its own changes, whatever its RoleBindings say.
        let purge = attributes(PURGE_VERB, &object);
        let authorized = self.authorizer.authorize_cluster_wide(&user, &purge).await;
        authorized.map_err(|error| to_grpc_status(&error))?;

        let purged = self.registry.history.purge(&user, object).await.map_err(history_status)?;
        Ok(Reply::new(pb::PurgeReply { purged: purged.try_into().unwrap_or(u32::MAX) }))
    }
}
