//! `cargo xtask verify`: all of `lint`, `test` and `guards`, arranged so that the CPUs stay busy.

use crate::sh::say;
use crate::times::Times;
use crate::{guards, lint, test};
use anyhow::Result;

pub(crate) fn run() -> Result<()> {
    let mut times = Times::default();
    if times.measure("formatting and rules", lint::check_sources)?
        && times.measure("build and fixtures", test::prepare)?
    {
        // These checks lock cargo's target directory, so everything that the tests need is built before.
        let checks = [lint::SLOW_CHECKS.as_slice(), &guards::SPECIAL_BUILDS].concat();
        let tests = [test::SHORT_TESTS.as_slice(), &[guards::DEBIAN_13], &guards::TESTS].concat();
        times.with_background(&checks, &tests)?;
    }
    say(&times.finish()?);
    Ok(())
}
