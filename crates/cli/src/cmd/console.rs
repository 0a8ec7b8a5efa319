//! `skep console`: runs the web console and manages its users.

use super::swarm::lock::prompt_secret;
use crate::flags::Skep;
use crate::flags::console::{Account, Console};
use crate::{Client, Outcome, format, output, terminal};
use anyhow::{anyhow, ensure};
use futures_util::FutureExt;
use skep_console::users::{self, Role, User};
use skep_console::{Access, Dial, Program, Stream};
use std::ffi::OsString;
use std::path::Path;

/// Returns the command with which the console runs this CLI, including the flags that select the daemon. It uses
/// `/proc/self/exe`, so it keeps working after an upgrade replaces the binary.
pub(super) fn self_with_connection_flags(parsed: &Skep) -> Program {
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
    Program { path: "/proc/self/exe".into(), flags }
}

pub(super) async fn dispatch(client: &Client, program: Program, flags: Console) -> Outcome {
    if let Some(verb) = flags.verb {
        return Ok(manage_users(verb)?);
    }
    let access = match flags.listen.zip(flags.cert) {
        Some((address, certificate)) => Access::Users { address, certificate, users: flags.file.users },
        None => client.get("/version").await.map(|_| Access::Link { port: flags.port })?,
    };
    let client = client.clone();
    let is_link = matches!(access, Access::Link { .. });
    let dial: Dial = Box::new(move || {
        let client = client.clone();
        async move { Ok(Box::new(client.connect().await?) as Box<dyn Stream>) }.boxed()
    });
    let console = skep_console::Console::bind(access, dial, program, |line| eprintln!("console: {line}")).await?;
    if is_link {
        eprintln!("Open this link; it works once. Control-C ends the console.");
    }
    println!("{}", console.url);
    output::flush()?;
    let mut input = tokio::io::stdin();
    let mut nowhere = tokio::io::sink();
    tokio::select! {
        never = console.serve() => match never {},
        _ = tokio::io::copy(&mut input, &mut nowhere), if flags.until_eof => Ok(()),
    }
}

fn manage_users(verb: Account) -> anyhow::Result<()> {
    match verb {
        Account::Adduser { role, name, file } => {
            let mut all = users::read(&file.users)?;
            let password = prompt_secret("Password: ")?;
            ensure!(!terminal::input_is_terminal() || prompt_secret("Again: ")? == password, "the passwords differ");
            all.retain(|user| user.name != name);
            all.push(User::new(&name, Role::parse(&role)?, &password)?);
            users::write(&file.users, &all)
        }
        Account::Rmuser { name, file } => {
            let mut all = users::read(&file.users)?;
            let at = all.iter().position(|user| user.name == name);
            all.remove(at.ok_or_else(|| anyhow!("no such user: {name}; see skep console users"))?);
            users::write(&file.users, &all)
        }
        Account::Users(file) => {
            let rows: Vec<_> =
                users::read(&file.users)?.into_iter().map(|user| vec![user.name, user.role.word().into()]).collect();
            print!("{}", format::table(&["NAME".into(), "ROLE".into()], &rows));
            Ok(())
        }
    }
}
