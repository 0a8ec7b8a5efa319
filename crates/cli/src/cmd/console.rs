//! `skep console`: runs the web console and manages its users.

use super::swarm::unlock::prompt_secret;
use crate::flags::SkepCli;
use crate::flags::console::{ConsoleFlags, ConsoleUserCommand};
use crate::{Client, CommandResult, format, output, terminal};
use anyhow::{anyhow, ensure};
use futures_util::FutureExt;
use skep_console::users::{self, User, UserRole};
use skep_console::{CliRunner, DaemonConnector, DaemonStream, LoginMode};
use std::ffi::OsString;
use std::path::Path;

/// Returns the command with which the console runs this CLI, including the flags that select the daemon. It uses
/// `/proc/self/exe`, so it keeps working after an upgrade replaces the binary.
pub(super) fn current_exe_command(parsed: &SkepCli) -> CliRunner {
    let tls = &parsed.tls;
    let mut flags = Vec::<OsString>::new();
    let files = [("--tlscacert", &tls.tlscacert), ("--tlscert", &tls.tlscert), ("--tlskey", &tls.tlskey)];
    let files = files
        .map(|(flag, path)| (flag, Path::new(path)))
        .into_iter()
        .chain(parsed.config.as_deref().map(|path| ("--config", path)));
    // An empty path has no absolute form.
    flags
        .extend(files.filter_map(|(flag, path)| Some([flag.into(), std::path::absolute(path).ok()?.into()])).flatten());
    for (flag, value) in [("--host", &parsed.host), ("--context", &parsed.context)] {
        flags.extend(value.iter().flat_map(|value| [flag.into(), value.into()]));
    }
    flags.extend(
        [("--tls", tls.tls), ("--tlsverify", tls.tlsverify)]
            .into_iter()
            .filter(|(_, is_on)| *is_on)
            .map(|(flag, _)| flag.into()),
    );
    CliRunner { path: "/proc/self/exe".into(), flags }
}

pub(super) async fn dispatch(client: &Client, program: CliRunner, flags: ConsoleFlags) -> CommandResult {
    if let Some(verb) = flags.verb {
        return Ok(manage_console_users(verb)?);
    }
    let access = match flags.listen.zip(flags.cert) {
        Some((address, certificate)) => LoginMode::Users { address, certificate, users: flags.file.users },
        None => client.get("/version").await.map(|_| LoginMode::Link { port: flags.port })?,
    };
    let client = client.clone();
    let is_link = matches!(access, LoginMode::Link { .. });
    let dial: DaemonConnector = Box::new(move || {
        let client = client.clone();
        async move { Ok(Box::new(client.connect().await?) as Box<dyn DaemonStream>) }.boxed()
    });
    let console =
        skep_console::ConsoleListener::bind(access, dial, program, |line| eprintln!("console: {line}")).await?;
    if is_link {
        eprintln!("Open this link; it works once. Control-C ends the console.");
    }
    println!("{}", console.url);
    output::flush_stdout()?;
    let mut input = tokio::io::stdin();
    let mut nowhere = tokio::io::sink();
    tokio::select! {
        never = console.serve() => match never {},
        _ = tokio::io::copy(&mut input, &mut nowhere), if flags.until_eof => Ok(()),
    }
}

fn manage_console_users(verb: ConsoleUserCommand) -> anyhow::Result<()> {
    match verb {
        ConsoleUserCommand::Adduser { role, name, file } => {
            let mut all = users::read_users_file(&file.users)?;
            let password = prompt_secret("Password: ")?;
            ensure!(!terminal::input_is_terminal() || prompt_secret("Again: ")? == password, "the passwords differ");
            all.retain(|user| user.name != name);
            all.push(User::new(&name, UserRole::parse(&role)?, &password)?);
            users::write_users_file(&file.users, &all)
        }
        ConsoleUserCommand::Rmuser { name, file } => {
            let mut all = users::read_users_file(&file.users)?;
            let at = all.iter().position(|user| user.name == name);
            all.remove(at.ok_or_else(|| anyhow!("no such user: {name}; see skep console users"))?);
            users::write_users_file(&file.users, &all)
        }
        ConsoleUserCommand::Users(file) => {
            let rows: Vec<_> = users::read_users_file(&file.users)?
                .into_iter()
                .map(|user| vec![user.name, user.role.as_str().into()])
                .collect();
            print!("{}", format::render_table(&["NAME".into(), "ROLE".into()], &rows));
            Ok(())
        }
    }
}
