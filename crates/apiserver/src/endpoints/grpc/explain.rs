//! Why pods are where they are: a question is passed on to a scheduler, which keeps a stream open for it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::placement_server::Placement;

use super::{status, user};
use crate::authorization::rbac::Attributes;
use crate::registry::Api;
use crate::request::Request;

/// Questions on their way to one scheduler.
const QUESTIONS_QUEUED: usize = 64;
/// How long an answer may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

type Answered = Result<pb::WhyReply, Status>;

/// The placement service.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    api: Arc<Api>,
    ctx: daemon::Context,
    asked: Arc<Mutex<Asked>>,
}

/// Who answers, and what is not answered yet.
#[derive(Debug, Default)]
struct Asked {
    /// The last to come is the first to be asked.
    schedulers: Vec<mpsc::Sender<Result<pb::WhyQuestion, Status>>>,
    open: HashMap<u64, oneshot::Sender<Answered>>,
    last_id: u64,
}

impl Asked {
    /// Puts a question to a scheduler that is there.
    fn put(&mut self, request: &Request) -> Result<(u64, oneshot::Receiver<Answered>), ApiError> {
        self.schedulers.retain(|scheduler| !scheduler.is_closed());
        self.last_id += 1;
        let id = self.last_id;
        let (namespace, name) = (request.namespace.clone(), request.name.clone());
        let question = pb::WhyQuestion { id, namespace, name };
        let took = |s: &mpsc::Sender<_>| s.try_send(Ok(question.clone())).is_ok();
        if !self.schedulers.iter().rev().any(took) {
            let why = "no scheduler that could answer is connected to this server";
            return Err(ApiError::Unavailable(why.to_owned()));
        }
        let (send, answer) = oneshot::channel();
        self.open.insert(id, send);
        Ok((id, answer))
    }

    fn answer(&mut self, answer: pb::WhyAnswer) {
        // Whoever asked may be gone.
        let Some(asker) = self.open.remove(&answer.id) else { return };
        let reply = match answer.answer {
            Some(pb::why_answer::Answer::Reply(reply)) => Ok(reply),
            Some(pb::why_answer::Answer::Error(error)) => Err(Status::unavailable(error)),
            None => Err(Status::internal("the scheduler's answer is empty")),
        };
        drop(asker.send(reply));
    }
}

impl Service {
    pub(crate) fn new(api: Arc<Api>, ctx: daemon::Context) -> Self {
        Self { api, ctx, asked: Arc::default() }
    }

    async fn ask(&self, request: &Request) -> Answered {
        let refused = |error: ApiError| status(&error);
        let check = Attributes { verb: "get", ..request.attributes() };
        self.api.authorizer.check(&request.user, &check).map_err(refused)?;
        let pod = self.api.find(&request.resource, &request.namespace, &request.name);
        pod.await.map_err(refused)?.ok_or_else(|| refused(request.not_found()))?;
        let (id, answer) = self.asked.lock().put(request).map_err(refused)?;
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await;
        self.asked.lock().open.remove(&id);
        match answer {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(Status::unavailable("the scheduler went away")),
            Err(_) => Err(Status::deadline_exceeded("the scheduler did not answer")),
        }
    }
}

#[tonic::async_trait]
impl Placement for Service {
    type AnswerStream = Pin<Box<dyn Stream<Item = Result<pb::WhyQuestion, Status>> + Send>>;

    async fn why(&self, call: Call<pb::WhyRequest>) -> Result<Reply<pb::WhyReply>, Status> {
        let user = user(&call)?;
        let pb::WhyRequest { namespace, name } = call.into_inner();
        let pods = self.api.resource("", "v1", "pods");
        let request = Request::read(user, pods, "why", &namespace, &name);
        self.ask(&request).await.map(Reply::new)
    }

    async fn answer(
        &self,
        call: Call<Streaming<pb::WhyAnswer>>,
    ) -> Result<Reply<Self::AnswerStream>, Status> {
        let check = Attributes {
            verb: "create",
            resource: "pods",
            subresource: "binding",
            ..Attributes::default()
        };
        self.api.authorizer.check(&*user(&call)?, &check).map_err(|error| status(&error))?;
        let (send, questions) = mpsc::channel(QUESTIONS_QUEUED);
        self.asked.lock().schedulers.push(send.clone());
        let (asked, mut answers) = (self.asked.clone(), call.into_inner());
        let shutdown = self.ctx.shutdown.clone();
        self.ctx.tasks.job(async move {
            // Ends with the scheduler's side of the stream, and takes ours with it.
            loop {
                tokio::select! {
                    () = shutdown.cancelled() => break,
                    answer = answers.message() => match answer {
                        Ok(Some(answer)) => asked.lock().answer(answer),
                        Ok(None) | Err(_) => break,
                    },
                }
            }
            asked.lock().schedulers.retain(|scheduler| !scheduler.same_channel(&send));
        });
        Ok(Reply::new(Box::pin(ReceiverStream::new(questions))))
    }
}
