//! Returns a Compose project to an earlier release. A client drives that, so this runs the CLI.

use maud::html;

use super::{ActionContext, ActionError, Reply, Step};

pub(super) async fn roll_back(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let spec = &context.object["spec"];
    let number =
        spec["number"].as_int().filter(|number| *number > 0).ok_or(ActionError::NotApplicable)?;

    if context.step != Step::Confirm {
        return Ok(context.confirmation(&html! {
            p { "The services get the images and settings of release " (number) ". Their volumes stay as they are." }
            p.muted { "If a later release has migrated the data, use " code { "ironclad compose rollback " (number) " --with-data" } "." }
        }));
    }

    // A tenant has written the project's name, so it must not be an argument of its own.
    let arguments = [
        "compose".to_owned(),
        format!("--project-name={}", spec["project"].text()),
        "rollback".to_owned(),
        number.to_string(),
        format!("--namespace={}", context.key.namespace),
    ];
    let output = context.cluster.run_cli(&arguments).await.map_err(ActionError::CannotRun)?;

    if !output.status.success() {
        return Err(ActionError::CommandFailed(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }
    Ok(Reply::Done(format!("Release {number} runs again")))
}
