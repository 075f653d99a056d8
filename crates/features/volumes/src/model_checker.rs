//! Runs the generated inputs of a model-based test. Set `PROPTEST_CASES` for a longer run.

use proptest::strategy::{Strategy, ValueTree as _};
use proptest::test_runner::{Config, TestCaseResult, TestRunner};

/// The seed is fixed, so that the gate gives the same result each time.
fn runner(min_cases: u32) -> TestRunner {
    let default = Config::default();
    let config =
        Config { cases: default.cases.max(min_cases), failure_persistence: None, ..default };
    TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng())
}

/// Panics with the shortest input that fails `test`.
pub(crate) fn assert_holds<S: Strategy>(inputs: &S, test: impl Fn(S::Value) -> TestCaseResult) {
    if let Err(failure) = runner(1000).run(inputs, test) {
        panic!("{}", failure.to_string().split_whitespace().collect::<Vec<_>>().join(" "));
    }
}

/// Returns whether any input fails `test` with the message `violation`.
pub(crate) fn can_violate<S: Strategy>(
    violation: &str,
    inputs: &S,
    test: impl Fn(S::Value) -> TestCaseResult,
) -> bool {
    let mut runner = runner(10_000);
    (0..runner.config().cases).any(|_| {
        let input = inputs.new_tree(&mut runner).unwrap().current();
        test(input).is_err_and(|error| error.to_string().contains(violation))
    })
}
