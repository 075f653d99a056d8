//! The Kubernetes URL library: `url('https://example.com/a').getHost()`.

use apimachinery::url::Url;

use super::{Args, Implementation, Library, argument};
use crate::cost::CostModel;
use crate::error::{Result, fail};
use crate::type_system::Type;
use crate::value::Val;

pub(super) fn register(library: &mut Library) {
    library.global("url", &[Type::String], Type::URL, parse).costs(CostModel::Transform);
    library.global("isURL", &[Type::String], Type::Bool, |args| {
        Ok(Url::parse_request_uri(args.string(0)?).is_ok().into())
    });

    let accessors: [(&str, Implementation); 5] = [
        ("getScheme", |args| component(args, |url| Val::text(url.scheme()))),
        ("getHost", |args| component(args, |url| Val::text(url.host()))),
        ("getHostname", |args| component(args, |url| Val::text(url.hostname()))),
        ("getPort", |args| component(args, |url| Val::text(url.port()))),
        ("getEscapedPath", |args| component(args, |url| url.escaped_path().into())),
    ];
    for (name, accessor) in accessors {
        library.member(name, &[Type::URL], Type::String, accessor);
    }

    let query_type = Type::map(Type::String, Type::list(Type::String));
    library.member("getQuery", &[Type::URL], query_type, |args| component(args, query));
}

/// Parses an absolute URL or an absolute path.
fn parse(args: &mut Args<'_>) -> Result<Val> {
    // The stricter parser does not separate a fragment, so it only validates.
    let text = args.string(0)?;
    match Url::parse_request_uri(text).and_then(|_| Url::parse(text)) {
        Ok(url) => Ok(Val::Url(url.into())),
        Err(error) => fail(format!("URL parse error during conversion from string: {error}")),
    }
}

fn component(args: &mut Args<'_>, extract: fn(&Url) -> Val) -> Result<Val> {
    let value = extract(argument!(args, 0, Url)?);
    args.meter.charge_work(value.extent().bytes)?;
    Ok(value)
}

fn query(url: &Url) -> Val {
    let parameters = url.query().into_iter();
    Val::map(parameters.map(|(name, values)| (name, Val::list(values.into_iter().map(Val::from)))))
}
