//! Containers whose program cannot be found or run, or gets malformed arguments.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::finding::{Finding, Health};
use crate::object::ObjectRef;
use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::log::Line;
use crate::rules::pod::mistakes;
use crate::rules::pod::mounts::Source;
use crate::text;

pub(super) fn wrong_architecture(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if !line.has("exec format error") {
        return None;
    }

    let pod = container.pod;
    let is_script = |path: &&str| path.ends_with(".sh") || container.files().contains_key(*path);
    if let Some(script) = line.path().filter(is_script) {
        let cause =
            format!("{container} cannot run the script {script}, which has no #! (shebang) line.");
        let finding = pod.finding("InterpreterNotFound", cause);
        return Some(finding.advice("Begin it with a line such as #!/bin/sh"));
    }

    let node = pod.cluster.get(&ObjectRef::new::<Node>("", pod.spec.node_name.as_deref()?)).found();
    let architecture =
        node.and_then(|node| node.metadata.labels.get("kubernetes.io/arch").cloned());
    let platform = architecture
        .map_or("the node's platform".to_owned(), |architecture| format!("linux/{architecture}"));

    let cause =
        format!("{container} cannot run its program, which is built for another CPU architecture.");
    let finding =
        pod.finding("WrongArchitecture", cause).advice(format!("Build the image for {platform}"));
    Some(finding.advice("If the program is a script, begin it with a line such as #!/bin/sh"))
}

/// The kernel reports a missing interpreter as if the program itself were missing.
pub(super) fn missing_interpreter(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let has_carriage_return =
        line.text.trim_end_matches('\r').contains('\r') || line.has("\\r'|^m");
    let is_from_shell = has_carriage_return && line.has("not found|no such file|bad interpreter");
    let is_from_runtime = line.lowercase.starts_with("exec ") && line.has("no such file");
    let is_mounted = line.has(": not found")
        && missing_program_name(line)
            .is_some_and(|program| container.files().contains_key(program));
    if !is_from_runtime && !is_from_shell && !is_mounted {
        return None;
    }

    let program = line.path().unwrap_or("its script");
    let script =
        container.files().remove(program).filter(|file| file.key.object.kind.kind != "Secret");
    let first_line = script.as_ref().and_then(|file| file.confidential_content.lines().next());

    let reason = if let Some(finding) = mistakes::windows_script(container) {
        return Some(finding);
    } else if let Some(interpreter) = first_line.and_then(|line| line.strip_prefix("#!")) {
        format!("names the interpreter {}, which the image lacks", interpreter.trim())
    } else if is_from_shell || [".sh", ".py"].iter().any(|suffix| program.ends_with(suffix)) {
        "has Windows line ends (CRLF), or names an interpreter that the image lacks".to_owned()
    } else {
        "needs an interpreter or a C library that the image lacks, or is a script with Windows \
         line ends (CRLF)"
            .to_owned()
    };

    let cause = format!("{container} cannot run {program}, which {reason}.");
    let finding = (container.pod.finding("InterpreterNotFound", cause))
        .advice("Use an image that has the interpreter, or the program's C library")
        .advice("Convert scripts to LF line ends");
    Some(finding)
}

/// Returns `curl` for `sh: 3: curl: not found`.
pub(in crate::rules::pod) fn missing_program_name<'a>(line: &Line<'a>) -> Option<&'a str> {
    let text = line.text.trim_end();
    let rest = text.strip_suffix(": not found").or(text.strip_suffix(": command not found"))?;
    let (reporter, program) = rest.rsplit_once(": ")?;

    (reporter.contains("sh") || reporter.contains("line ")).then_some(program)
}

pub(super) fn missing_program(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let finding = missing_command(container, missing_program_name(line)?, "");
    Some(finding.advice("If it exists and is a script, check its #! line and its line ends (CRLF)"))
}

/// Explains why `executable` cannot be started. `message` is the runtime's error, if it has one.
pub(in crate::rules::pod) fn missing_command(
    container: &ContainerContext,
    executable: &str,
    message: &str,
) -> Finding {
    let pod = container.pod;
    let finding = |problem: &str| {
        let cause = format!("{container} cannot start because {executable:?} {problem}.");
        pod.finding("CommandNotFound", cause)
    };
    let edit = |problem: &str, fix: &str| finding(problem).fixes([pod.owner.edit(fix)]);

    let path = container.absolute_path(executable);
    let mount = container.mount_containing(&path).filter(|_| executable.contains('/'));
    let is_command = container.command_words().next() == Some(executable);
    let has_command = container.spec.command.is_some();

    if let Some(finding) = mount.and_then(|mount| mistakes::absent_sub_path(container, mount)) {
        return finding.severity(Health::Failing);
    }
    if message.contains("is a directory") {
        return edit("is a directory", "Name the file in it, or mount it with subPath");
    }
    if message.contains("permission denied") {
        return match mount.and_then(|mount| Source::of(pod, mount.volume)) {
            Some(source) => finding(&format!(
                "is not executable: its volume's defaultMode is 0{:o}",
                source.mode
            ))
            .fixes([source.make_executable(pod)]),
            None => finding("is not executable").advice("Make it executable in the image"),
        };
    }
    if is_command && !has_command && executable.starts_with('-') {
        let problem = "is an option: args replaces the image's CMD, and it has no ENTRYPOINT";
        return edit(problem, "Name the program in command");
    }
    if is_command && let Some(finding) = unsplit_command(container, executable, &finding) {
        return finding;
    }
    if let Some(mount) = mount {
        let files = container.files();
        let problem = match text::near_miss(&path, files.keys().map(String::as_str)) {
            Some(similar) => format!("is not in {mount}, which has {similar}"),
            None => format!("is hidden by {mount}"),
        };
        return edit(&problem, "Correct the path, or mount only single files with subPath");
    }

    let search_path = container.environment().get("PATH").and_then(|variable| variable.value());
    match (search_path, &container.spec.working_dir) {
        (Some(value), _) if !executable.contains('/') => edit(
            &format!("is not in PATH={value}, which replaces the image's PATH"),
            "List all directories in PATH. It cannot refer to the image's value",
        ),
        (_, Some(directory)) if path != executable && executable.contains('/') => edit(
            &format!("does not exist in its workingDir {directory}"),
            "Correct workingDir, or use an absolute path",
        ),
        _ => edit("does not exist in its image", "Correct the command, or use another image"),
    }
}

fn unsplit_command(
    container: &ContainerContext,
    executable: &str,
    finding: &dyn Fn(&str) -> Finding,
) -> Option<Finding> {
    let mut words = shlex::split(executable).filter(|words| words.len() > 1)?;
    let field = if container.spec.command.is_some() { "command" } else { "args" };
    let list = container.spec.command.as_ref().or(container.spec.args.as_ref())?;
    words.extend(list.iter().skip(1).cloned());

    let needs_shell = !words[0].ends_with("sh") && executable.contains(['&', '|', ';', '>', '$']);
    let fix = if needs_shell {
        mistakes::run_script(container, "sh", &Vec::from_iter(container.command_words()).join(" "))
    } else {
        container.patch("Split it into a list", json!({field: words}))
    };
    let problem = "is one string, and no shell separates it into a program and its arguments";
    Some(finding(problem).fixes([fix]))
}

/// Finds an argument with spaces that the program rejects as a whole.
pub(super) fn malformed_arguments(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    let words = Vec::from_iter(container.command_words());
    let is_script = mistakes::runs_shell(container) == Some(true);

    if let [shell, script] = words[..]
        && is_script
        && script.contains(' ')
        && line.has("can't open|cannot open|no such file")
    {
        let cause = format!("{container} passes its script to {shell} as a file name, without -c.");
        let fix = mistakes::run_script(container, shell, script);
        return Some(pod.finding("CommandMalformed", cause).fixes([fix]));
    }
    if is_script || !line.is_error() {
        return None;
    }

    // getopt reports only the space.
    let is_rejected = |word: &str| {
        line.text.contains(word.trim_start_matches('-'))
            || (word.starts_with('-') && line.has("-- ' '|option --  "))
    };
    let field = if container.spec.args.is_some() { "args" } else { "command" };
    let list = container.spec.args.as_ref().or(container.spec.command.as_ref())?;
    let position = list.iter().position(|word| {
        word.split('=').next().is_some_and(|name| name.contains(' '))
            && is_rejected(word)
            && (word.starts_with('-') || line.has("unknown|unrecognized|not found"))
    })?;

    let mut split = list.clone();
    split.splice(position..=position, shlex::split(&list[position])?);
    let cause = format!(
        "{container} gets {:?} as one argument, because no shell separates it into words.",
        list[position]
    );
    let fix = container.patch("Split it into separate list items", json!({field: split}));
    Some(pod.finding("CommandMalformed", cause).fixes([fix]))
}
