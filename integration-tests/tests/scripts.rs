//! Tests the decisions of `deploy/quickstart.sh` and `deploy/test.sh`, and the drills' helpers.
//! Each test is the function of the same name in `scripts/check.sh`.

use std::process::Command;

use integration_tests::binary_path;
use integration_tests::processes::repo_path;

fn run_check(name: &str) -> anyhow::Result<()> {
    let output = Command::new(repo_path("integration-tests/tests/scripts/check.sh"))
        .arg(name)
        .env("IRONCLAD", binary_path("ironclad")?)
        .output()?;

    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

macro_rules! shell_tests {
    ($($name:ident,)*) => {$(
        #[test]
        fn $name() -> anyhow::Result<()> {
            run_check(stringify!($name))
        }
    )*};
}

shell_tests! {
    scripts_reject_bad_options,
    scripts_name_packages_for_an_administrator_before_compiling,
    quickstart_dry_run_changes_nothing,
    quickstart_looks_at_an_existing_host_before_compiling,
    quickstart_keeps_the_containerd_of_docker,
    quickstart_uses_sudo_for_the_cluster_but_not_the_build,
    quickstart_under_sudo_uses_the_rust_of_the_user,
    quickstart_shows_the_sandbox_in_an_unprivileged_container,
    quickstart_shows_a_real_sandbox_without_root_or_downloads,
    quickstart_fails_unless_the_page_and_kubectl_work,
    quickstart_installs_rust_only_if_needed_and_allowed,
    gate_fails_on_lints_only_in_ci,
    gate_fails_in_ci_if_root_lacks_its_privileges,
    gate_ends_with_its_counts,
    gate_summary_says_why_a_test_failed,
    full_tier_builds_the_old_release_for_each_test_that_needs_it,
    fetch_repeats_only_when_the_pin_changes,
    drill_checks_of_output_reject_a_failed_command,
}
