//! Matches DeviceTaintRules (KEP-5055) against devices.

use k8s_openapi::api::resource::v1::DeviceTaintRule;

/// Returns whether `rule` taints a device. An empty selector selects all devices, and a missing one none.
#[must_use]
pub fn rule_selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        let fields =
            [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        fields
            .iter()
            .all(|(wanted, actual)| wanted.as_deref().is_none_or(|wanted| wanted == *actual))
    })
}
