//! The Secret that has the variables of one service of 0.2.0.

use compose::labels;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{EnvVarSource, PodSpec, Secret, SecretKeySelector};
use well_known::LEGACY_VARIABLES_SUFFIX;

use crate::error::Result;
use crate::project::ProjectClient;

/// It has each value once, under a number, since the name of a variable need not be a valid key. So equal specs
/// stay equal.
pub(super) struct VariableSecret(Secret);

impl VariableSecret {
    /// Reads the Secret of a service, or starts with an empty one.
    pub(super) async fn read(project: &ProjectClient, service: &str) -> Result<Self> {
        let name = format!("{service}{LEGACY_VARIABLES_SUFFIX}");
        if let Some(secret) = project.find(&name).await? {
            return Ok(Self(secret));
        }

        let own = [
            (labels::PROJECT, project.name.as_str()),
            (labels::SERVICE, service),
            (labels::MANAGED_BY, labels::MANAGER),
        ];
        let mut secret = Secret::default();
        secret.metadata.namespace = Some(project.namespace.clone());
        secret.metadata.name = Some(name);
        secret.metadata.labels = Some(own.map(|(key, value)| (key.into(), value.into())).into());
        Ok(Self(secret))
    }

    pub(super) fn name(&self) -> String {
        self.0.metadata.name.clone().unwrap_or_default()
    }

    /// Replaces the values of the variables in `spec` with references, and returns whether it had any.
    pub(super) fn take_from(&mut self, spec: Option<&mut PodSpec>) -> bool {
        let name = self.name();
        let container = spec.and_then(|spec| spec.containers.first_mut());
        let mut has_changed = false;

        for variable in container.into_iter().flat_map(|own| own.env.iter_mut().flatten()) {
            // Kubernetes expands no value of a Secret.
            let is_literal = |value: &mut String| !value.replace("$$", "").contains("$(");
            let Some(value) = variable.value.take_if(is_literal) else { continue };

            let key = self.key_of(ByteString(value.replace("$$", "$").into_bytes()));
            let secret_key_ref =
                Some(SecretKeySelector { name: name.clone(), key, optional: None });
            variable.value_from = Some(EnvVarSource { secret_key_ref, ..EnvVarSource::default() });
            has_changed = true;
        }
        has_changed
    }

    fn key_of(&mut self, value: ByteString) -> String {
        let data = self.0.data.get_or_insert_default();
        if let Some((key, _)) = data.iter().find(|(_, own)| **own == value) {
            return key.clone();
        }

        let key = data.len().to_string();
        data.insert(key.clone(), value);
        key
    }

    /// Stores it, unless another host has changed it since it was read.
    pub(super) async fn save(&mut self, project: &ProjectClient) -> Result<()> {
        self.0 = match self.0.metadata.resource_version {
            Some(_) => project.client.update(&self.0).await?,
            None => project.client.create(&self.0).await?,
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn literal_variables_move_to_the_secret_once() {
        let env = json!([
            {"name": "DSN", "value": "a$$(b)"},
            {"name": "COPY", "value": "a$$(b)"},
            {"name": "EXPANDED", "value": "$(DSN)"},
        ]);
        let mut spec = serde_json::from_value(json!({"containers": [{"env": env}]})).unwrap();
        let mut secret = VariableSecret(Secret::default());

        assert!(secret.take_from(Some(&mut spec)));
        assert_eq!(json!(secret.0.data), json!({"0": ByteString(b"a$(b)".to_vec())}));
        let source = json!({"secretKeyRef": {"name": "", "key": "0"}});
        assert_eq!(
            json!(spec.containers[0].env),
            json!([{"name": "DSN", "valueFrom": source}, {"name": "COPY", "valueFrom": source}, env[2]])
        );
        assert!(!secret.take_from(Some(&mut spec)));
    }
}
