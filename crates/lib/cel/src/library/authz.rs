//! The Kubernetes authorizer library:
//! `authorizer.group('apps').resource('deployments').check('create').allowed()`.

use apimachinery::names;

use super::{Args, Library, argument};
use crate::cost::CostModel::{AuthorizationCheck, Selector};
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type::{self, Bool, String as Text};
use crate::value::Val;
use crate::value::authorizer::Authorizer;

/// Maximum length of one attribute of a check. Each builder call copies the earlier attributes.
const MAX_ATTRIBUTE_BYTES: usize = 40 << 10;

pub(super) fn register(library: &mut Library) {
    library.member(
        "serviceAccount",
        &[Type::AUTHORIZER, Text, Text],
        Type::AUTHORIZER,
        service_account,
    );
    library.member("path", &[Type::AUTHORIZER, Text], Type::PATH_CHECK, set_attribute);
    library.member("group", &[Type::AUTHORIZER, Text], Type::GROUP_CHECK, set_attribute);
    library.member("resource", &[Type::GROUP_CHECK, Text], Type::RESOURCE_CHECK, set_attribute);

    let resource_params = [Type::RESOURCE_CHECK, Text];
    for name in ["subresource", "namespace", "name"] {
        library.member(name, &resource_params, Type::RESOURCE_CHECK, set_attribute);
    }
    for name in ["fieldSelector", "labelSelector"] {
        library.member(name, &resource_params, Type::RESOURCE_CHECK, set_attribute).costs(Selector);
    }
    for params in [[Type::PATH_CHECK, Text], resource_params] {
        library.member("check", &params, Type::DECISION, check).costs(AuthorizationCheck);
    }

    let decision = [Type::DECISION];
    library.member("allowed", &decision, Bool, |args| {
        Ok(argument!(args, 0, Decision)?.allowed.into())
    });
    library.member("reason", &decision, Text, |args| {
        Ok(Val::text(&argument!(args, 0, Decision)?.reason))
    });
    library.member("errored", &decision, Bool, |args| {
        Ok(argument!(args, 0, Decision)?.error.is_some().into())
    });
    library.member("error", &decision, Text, |args| {
        Ok(argument!(args, 0, Decision)?.error.clone().unwrap_or_default().into())
    });
}

fn service_account(args: &mut Args<'_>) -> Result<Val> {
    let namespace = args.string(1)?;
    let name = args.string(2)?;
    if !names::validate_dns_subdomain(name).is_empty() {
        return fail("Invalid service account name");
    }
    if !names::validate_dns_label(namespace).is_empty() {
        return fail("Invalid service account namespace");
    }

    let mut next = Authorizer::clone(argument!(args, 0, Authorizer)?);
    next.check.service_account = Some((namespace.to_owned(), name.to_owned()));
    Ok(next.into())
}

/// Sets the attribute after which the called function is named.
fn set_attribute(args: &mut Args<'_>) -> Result<Val> {
    let value = args.string(1)?;
    if matches!(args.function, "path" | "resource") && value.trim().is_empty() {
        return fail(format!("{} must not be empty", args.function));
    }
    if value.len() > MAX_ATTRIBUTE_BYTES {
        return fail(format!("{} must not exceed {MAX_ATTRIBUTE_BYTES} bytes", args.function));
    }

    let mut next = Authorizer::clone(argument!(args, 0, Authorizer)?);
    next.stage = match args.function {
        "path" => Type::PATH_CHECK,
        "group" => Type::GROUP_CHECK,
        _ => Type::RESOURCE_CHECK,
    };

    let attribute = match args.function {
        "path" => &mut next.check.path,
        "group" => &mut next.check.group,
        "resource" => &mut next.check.resource,
        "subresource" => &mut next.check.subresource,
        "namespace" => &mut next.check.namespace,
        "name" => &mut next.check.name,
        "fieldSelector" => &mut next.check.field_selector,
        "labelSelector" => &mut next.check.label_selector,
        _ => return Err(EvalError::NoSuchOverload),
    };
    value.clone_into(attribute);
    Ok(next.into())
}

fn check(args: &mut Args<'_>) -> Result<Val> {
    let builder = argument!(args, 0, Authorizer)?;
    Ok(Val::Decision((builder.authorize)(&builder.check, args.string(1)?).into()))
}
