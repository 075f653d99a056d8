//! Maintains the `Dangling` condition of FlowSchemas, which says whether the referenced
//! PriorityLevelConfiguration exists.
//!
//! Upstream's API Priority and Fairness config consumer does the same.

use std::sync::Arc;

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::Context;

use crate::metrics::Metrics;
use crate::registry::Registry;
use crate::request::{Action, Body, FieldValidation, Format, PatchType, Request, WriteOptions};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const FLOW_SCHEMAS: &str = "flowschemas";
const PRIORITY_LEVELS: &str = "prioritylevelconfigurations";
const MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";
const QUEUE: &str = "priority_and_fairness_config_queue";

/// Starts the controller.
pub(crate) fn start(registry: &Arc<Registry>, metrics: Metrics, ctx: &Context) {
    let registry = registry.clone();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn_critical("flow schemas", async move {
        let mut schemas = registry.storage.cache.resource(FLOW_SCHEMAS).subscribe();
        let mut levels = registry.storage.cache.resource(PRIORITY_LEVELS).subscribe();
        loop {
            // Any change after this point triggers another pass.
            schemas.mark_unchanged();
            levels.mark_unchanged();
            sync_conditions(&registry).await;
            metrics.set_queue_depth(QUEUE, 0);

            tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                changed = schemas.changed() => if changed.is_err() { return Ok(()) },
                changed = levels.changed() => if changed.is_err() { return Ok(()) },
            }

            metrics.set_queue_depth(QUEUE, 1);
        }
    });
}

async fn sync_conditions(registry: &Registry) {
    let levels = registry.storage.cache.resource(PRIORITY_LEVELS);
    for (_, entry) in registry.storage.cache.resource(FLOW_SCHEMAS).list("", "") {
        let schema = entry.parse();
        let level_name = schema["spec"]["priorityLevelConfiguration"]["name"].text();
        let Some(condition) = dangling_condition(&schema, levels.get(level_name).is_some()) else {
            continue;
        };

        match apply_condition(registry, &schema, condition).await {
            // The concurrent update or deletion triggers another pass.
            Ok(()) | Err(ApiError::NotFound { .. } | ApiError::Conflict { .. }) => {}
            Err(error) => {
                let name = apimachinery::meta::name(&schema);
                tracing::warn!(name, %error, "failed to update FlowSchema status");
            }
        }
    }
}

/// Returns the `Dangling` condition to write, without a timestamp, or `None` if the schema already
/// has it.
fn dangling_condition(schema: &Value, level_exists: bool) -> Option<Value> {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].text();
    let message_prefix =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");

    let (status, reason, message) = if level_exists {
        ("False", "Found", format!("{message_prefix} and it exists"))
    } else {
        ("True", "NotFound", format!("{message_prefix} but there is no such object"))
    };

    let mut desired = Value::object();
    for (key, text) in
        [("type", "Dangling"), ("status", status), ("reason", reason), ("message", &message)]
    {
        desired.set(key, text);
    }

    let up_to_date = apimachinery::meta::condition(schema, "Dangling").is_some_and(|current| {
        desired.members().all(|(key, value)| current.get(key) == Some(value))
    });
    (!up_to_date).then_some(desired)
}

async fn apply_condition(
    registry: &Registry,
    schema: &Value,
    mut condition: Value,
) -> Result<(), ApiError> {
    condition.set("lastTransitionTime", apimachinery::time::format(registry.clock.now()));
    let name = apimachinery::meta::name(schema);
    let mut body = Value::object();
    body.set("apiVersion", format!("{GROUP}/v1"));
    body.set("kind", "FlowSchema");
    body.set_at(&["metadata", "name"], name);
    body.set_at(&["metadata", "uid"], apimachinery::meta::uid(schema));
    body.set_at(&["status", "conditions"], vec![condition]);

    let options = WriteOptions {
        manager: MANAGER.into(),
        manager_given: true,
        validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    };

    let body = Body { bytes: body.to_bytes().into(), format: Format::Json };
    let action = Action::Patch { kind: PatchType::Apply, body, force: true, options };
    let schemas = registry.storage.resource(GROUP, "v1", FLOW_SCHEMAS);
    registry
        .run(&Request::internal(schemas, Some(Subresource::Status), "", name, action))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dangling_condition_is_written_only_on_change() {
        let mut schema = Value::object();
        schema.set_at(&["spec", "priorityLevelConfiguration", "name"], "low");

        let current = dangling_condition(&schema, true).unwrap();
        assert_eq!((current["status"].text(), current["reason"].text()), ("False", "Found"));
        schema.set_at(&["status", "conditions"], vec![current]);
        assert_eq!(dangling_condition(&schema, true), None);

        let missing = dangling_condition(&schema, false).unwrap();
        assert_eq!((missing["status"].text(), missing["reason"].text()), ("True", "NotFound"));
    }
}
