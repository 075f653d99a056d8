//! Turns the outcome of a request into its HTTP response.

use apimachinery::Subresource;
use apimachinery::codec::json;
use apimachinery::error::ApiError;
use daemon::Clock;
use http::StatusCode;

use super::response::{encode, render_object};
use super::{HttpResponse, list};
use crate::endpoints::errors::encode_status;
use crate::endpoints::negotiation::Accepted;
use crate::endpoints::query::Query;
use crate::registry::Outcome;
use crate::request::Request;

/// Renders any outcome other than a watch.
pub(crate) async fn render_outcome(
    clock: &Clock,
    request: &Request,
    outcome: Outcome,
    accepted: Accepted,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    Ok(match outcome {
        Outcome::Object { object, created } => {
            let code = if created { StatusCode::CREATED } else { StatusCode::OK };
            if request.subresource == Some(Subresource::Scale)
                && let Some(scale) =
                    api::catalog::subresource_body_resource("autoscaling", "v1", "Scale")
            {
                let request = Request { resource: scale.into(), ..request.clone() };
                render_object(clock, &request, &object.json, code, accepted, query)?
            } else if object.kind.is_some() {
                let value = json::parse(&object.json)?;
                encode(&value, request, code, accepted.format)
            } else {
                render_object(clock, request, &object.json, code, accepted, query)?
            }
        }
        Outcome::List(list) => {
            Box::pin(list::list_response(&request.resource, list, accepted, query, clock.now()))
                .await?
        }
        Outcome::Status { status, code } => encode_status(&status, code, accepted.format),
        Outcome::Watch(_) => {
            return Err(ApiError::Internal("cannot render a watch as a single response".into()));
        }
    })
}
