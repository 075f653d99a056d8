//! Prints errors for people.

/// Formats an error with its causes, without gRPC's status codes and the numbers of OS errors.
pub fn describe_error(error: &anyhow::Error) -> String {
    let describe = |cause: &(dyn std::error::Error + 'static)| {
        if let Some(status) = cause.downcast_ref::<tonic::Status>() {
            return status.message().to_owned();
        }
        if let Some(client::Error::Transport(text)) = cause.downcast_ref() {
            let message = text.split_once(": ").map_or(text.as_str(), |(_code, message)| message);
            return format!("the request to the API server failed: {message}");
        }

        let text = cause.to_string();
        match text.split_once(" (os error ") {
            Some((description, _)) if cause.is::<std::io::Error>() => description.to_owned(),
            _ => text,
        }
    };
    let text = error.chain().map(describe).collect::<Vec<_>>().join(": ");

    let io_error = error.root_cause().downcast_ref::<std::io::Error>();
    let is_denied = io_error.is_some_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied);
    if is_denied && !nix::unistd::geteuid().is_root() && std::env::var_os("SUDO_USER").is_none() {
        return format!("{text}. Run this command with sudo.");
    }
    text
}

/// Prints an error. API errors use kubectl's format.
pub fn print_error(error: &anyhow::Error) {
    let Some(client::Error::Api { reason, message, .. }) = error.downcast_ref() else {
        daemon::telemetry::print_fatal_error(&format!("error: {}", describe_error(error)));
        return;
    };

    // The error's context says which operation failed.
    let context: Vec<String> =
        error.chain().map(ToString::to_string).filter(|text| text != message).collect();
    let context: String = context.iter().map(|text| format!("{text}: ")).collect();

    match (reason.as_str(), message.split_once(" is invalid: ")) {
        ("Invalid", Some((object, causes))) => {
            // Shorten `Deployment.apps "web"` to `Deployment "web"`.
            let (kind, name) = object.split_once(' ').unwrap_or((object, ""));
            let kind = kind.split('.').next().unwrap_or(kind);
            eprintln!("{context}The {kind} {name} is invalid: {causes}");
        }
        ("", _) => eprintln!("Error from server: {context}{message}"),
        (reason, _) => eprintln!("Error from server ({reason}): {context}{message}"),
    }
}

/// Returns the error of the client binary for a command that it only knows by name.
pub(crate) fn needs_full_binary(command: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "this client lacks the command '{command}'. Run it on a control-plane host, with the \
         ironclad binary that is installed there"
    )
}
