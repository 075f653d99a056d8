//! Validates the CEL selectors of DeviceClasses and ResourceClaims.
//!
//! Upstream: `k8s.io/dynamic-resource-allocation/cel`.

use cel::device_selector::{device_type, environment};
use cel::{PER_CALL_COST_LIMIT, SizeLimits, Type};

use super::InvalidExpression;

/// Checks the types and the estimated cost of a new selector.
pub(crate) fn validate(source: &str) -> Result<(), InvalidExpression> {
    let device = device_type();
    let checked = environment(&device).check(source)?;

    if !matches!(checked.result_type(), Type::Bool | Type::Any) {
        let actual = checked.result_type().qualified_name();
        return Err(InvalidExpression::ResultType(format!(
            "bool or the unknown type, not {actual}"
        )));
    }

    let cost = checked.estimate_cost(SizeLimits::Variable(&device));
    checked.into_program()?;
    if cost > PER_CALL_COST_LIMIT { Err(InvalidExpression::TooExpensive) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn selectors_are_checked_for_types_and_cost() {
        let nested = "device.attributes.all(a, device.attributes.all(b, \
                      device.attributes.all(c, device.attributes.all(d, a == d))))";
        for (source, expected) in [
            ("cel.bind(gpu, device.attributes['example.com'], gpu.model.matches('^a'))", "valid"),
            ("device.attributes['example.com'].healthy", "valid"),
            ("device.drivr == 'a'", "undefined field 'drivr'"),
            ("device.capacity['example.com'].memory > 1", "found no matching overload"),
            ("device.driver", "must evaluate to bool or the unknown type, not string"),
            (nested, "too complex"),
        ] {
            let result =
                super::validate(source).map_or_else(|e| e.to_string(), |()| "valid".into());
            assert!(result.contains(expected), "{source}: {result}");
        }
    }
}
