//! Kubernetes' library that says who may do what: `authorizer.group('apps').resource('deployments').check('create').allowed()`.

use std::fmt;
use std::sync::Arc;

use crate::eval::no_overload;
use crate::{Result, Val, fail};
use apimachinery::names;

/// Names, whether they stand behind a value, and the fewest and most arguments.
pub(crate) const FUNCTIONS: &[(&str, bool, usize, usize)] = &[
    ("path", true, 1, 1),
    ("group", true, 1, 1),
    ("serviceAccount", true, 2, 2),
    ("resource", true, 1, 1),
    ("subresource", true, 1, 1),
    ("namespace", true, 1, 1),
    ("name", true, 1, 1),
    ("fieldSelector", true, 1, 1),
    ("labelSelector", true, 1, 1),
    ("check", true, 1, 1),
    ("allowed", true, 0, 0),
    ("reason", true, 0, 0),
    ("errored", true, 0, 0),
    ("error", true, 0, 0),
];

/// What an expression wants to know, but for the verb.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)] // as in a SubjectAccessReview
pub struct Question {
    /// Namespace and name of the service account that is meant; without one it is who makes the request.
    pub account: Option<(String, String)>,
    /// What is no resource.
    pub path: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
}

/// Says whether a verb is allowed, and why.
pub type Judge = Arc<dyn Fn(&Question, &str) -> (bool, String) + Send + Sync>;

/// How far a question has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Begun,
    Group,
    /// A path or a resource: it can be asked.
    Whole,
}

/// Whom an expression asks.
#[derive(Clone)]
pub struct Authorizer {
    judge: Judge,
    /// The resource of the request.
    request: Arc<Question>,
    asked: Question,
    stage: Stage,
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.asked.fmt(f)
    }
}

impl Authorizer {
    /// One for a request about `request`.
    #[must_use]
    pub fn new(judge: Judge, request: Question) -> Self {
        Self { judge, request: request.into(), asked: Question::default(), stage: Stage::Begun }
    }

    /// `authorizer.requestResource`.
    pub(crate) fn part(&self, name: &str) -> Option<Val> {
        (name == "requestResource" && self.stage == Stage::Begun).then(|| {
            let asked = Question { account: self.asked.account.clone(), ..(*self.request).clone() };
            Self { asked, stage: Stage::Whole, ..self.clone() }.into()
        })
    }

    /// Calls one of the functions.
    pub(crate) fn call(&self, function: &str, args: &[Val]) -> Result<Val> {
        let mut next = self.clone();
        let asked = &mut next.asked;
        let text = |at: usize| match args.get(at) {
            Some(Val::Text(text)) => Ok(text.to_string()),
            _ => no_overload(),
        };
        let resource = asked.path.is_empty();
        match (self.stage, function) {
            (Stage::Begun, "path") => {
                asked.path = text(0)?;
                if asked.path.is_empty() {
                    return fail("path must not be empty");
                }
                next.stage = Stage::Whole;
            }
            (Stage::Begun, "group") => (asked.group, next.stage) = (text(0)?, Stage::Group),
            (Stage::Begun, "serviceAccount") => {
                let (namespace, account) = (text(0)?, text(1)?);
                if !names::dns_label(&namespace).is_empty()
                    || !names::dns_subdomain(&account).is_empty()
                {
                    return fail("Invalid service account");
                }
                asked.account = Some((namespace, account));
            }
            (Stage::Group, "resource") => (asked.resource, next.stage) = (text(0)?, Stage::Whole),
            (Stage::Whole, "subresource") if resource => asked.subresource = text(0)?,
            (Stage::Whole, "namespace") if resource => asked.namespace = text(0)?,
            (Stage::Whole, "name") if resource => asked.name = text(0)?,
            // Roles do not look at selectors.
            (Stage::Whole, "fieldSelector" | "labelSelector") if resource => drop(text(0)?),
            (Stage::Whole, "check") => {
                let (allowed, reason) = (self.judge)(&self.asked, &text(0)?);
                return Ok(Val::Decision(allowed, reason.into()));
            }
            _ => return no_overload(),
        }
        Ok(next.into())
    }
}

impl From<Authorizer> for Val {
    fn from(authorizer: Authorizer) -> Self {
        Self::Authorizer(Arc::new(authorizer))
    }
}

/// What a decision says.
pub(crate) fn said(allowed: bool, reason: &Arc<str>, function: &str) -> Result<Val> {
    Ok(match function {
        "allowed" => Val::Bool(allowed),
        "reason" => Val::Text(reason.clone()),
        // Ours is never at a loss.
        "errored" => Val::Bool(false),
        "error" => Val::text(""),
        _ => return no_overload(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Program;

    #[test]
    fn questions_are_asked_as_they_are_written() {
        let judge = |asked: &Question, verb: &str| {
            let who = asked.account.as_ref().map(|(space, name)| format!("{space}/{name} "));
            let Question { path, group, resource, subresource, namespace, name, .. } = asked;
            let text =
                [path, group, resource, subresource, namespace, name].map(String::as_str).join("|");
            (verb == "get", format!("{}{verb} {text}", who.unwrap_or_default()))
        };
        let request = Question { resource: "pods".into(), name: "a".into(), ..Question::default() };
        let authorizer = Val::from(Authorizer::new(Arc::new(judge), request));
        let run = |text: &str| {
            Program::compile(text, &["authorizer"])?.run(&[("authorizer", authorizer.clone())])
        };
        let reason =
            |text: &str| run(&format!("{text}.reason()")).map(|val| val == Val::text("")).is_ok();
        assert!(reason("authorizer.path('/healthz').check('get')"));
        for (text, wanted) in [
            ("authorizer.path('/healthz').check('get')", "get /healthz|||||"),
            ("authorizer.requestResource.check('create')", "create ||pods|||a"),
            (
                "authorizer.serviceAccount('ns', 'sa').group('apps').resource('deployments').subresource('scale')\
                 .namespace('n').name('x').labelSelector('a=b').check('get')",
                "ns/sa get |apps|deployments|scale|n|x",
            ),
        ] {
            assert_eq!(run(&format!("{text}.reason()")), Ok(Val::text(wanted)), "{text}");
        }
        let holds = |text: &str| run(text).unwrap() == Val::Bool(true);
        assert!(holds("authorizer.requestResource.check('get').allowed()"));
        assert!(holds("!authorizer.requestResource.check('create').allowed()"));
        assert!(holds("!authorizer.path('/a').check('get').errored()"));
        for wrong in [
            "authorizer.check('get')",
            "authorizer.group('').check('get')",
            "authorizer.path('')",
            "authorizer.path('/a').name('b')",
            "authorizer.serviceAccount('A', 'b')",
            "authorizer.other",
        ] {
            assert!(run(wrong).is_err(), "{wrong}");
        }
    }
}
