//! `skep console`: runs the web console and manages its users.

use super::swarm::unlock::prompt_secret;
use crate::client::Endpoint;
use crate::flags::console::{ConsoleFlags, ConsoleUserCommand};
use crate::{Client, CommandError, CommandResult, format, output, terminal};
use anyhow::{Context, anyhow, ensure};
use futures_util::FutureExt;
use skep_console::users::{self, User, UserRole};
use skep_console::{CommandRunner, DaemonConnector, DaemonStream, LoginMode};

pub(super) async fn dispatch(client: &Client, flags: ConsoleFlags) -> CommandResult {
    if let Some(verb) = flags.verb {
        return match client.endpoints() {
            [only] if only.is_local() => Ok(manage_local_users(verb)?),
            endpoints => manage_remote_users(endpoints, &verb).await,
        };
    }
    let access = match flags.listen.zip(flags.cert) {
        Some((address, certificate)) => LoginMode::Users { address, certificate, users: flags.file.users },
        None => client.get("/version").await.map(|_| LoginMode::Link { port: flags.port })?,
    };
    let for_commands = client.clone();
    let commands = CommandRunner::new(move |command| super::console_commands::run(&for_commands, command));
    let client = client.clone();
    let is_link = matches!(access, LoginMode::Link { .. });
    let dial: DaemonConnector = Box::new(move || {
        let client = client.clone();
        async move { Ok(Box::new(client.connect().await?) as Box<dyn DaemonStream>) }.boxed()
    });
    let console =
        skep_console::ConsoleListener::bind(access, dial, commands, |line| eprintln!("console: {line}")).await?;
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

fn manage_local_users(verb: ConsoleUserCommand) -> anyhow::Result<()> {
    match verb {
        ConsoleUserCommand::Adduser { role, name, file } => {
            let mut all = users::read_users_file(&file.users)?;
            let password = prompt_new_password()?;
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

/// Runs a user command over SSH on each of the context's managers, because every host keeps its own users.
async fn manage_remote_users(endpoints: &[Endpoint], verb: &ConsoleUserCommand) -> CommandResult {
    let mut servers = Vec::new();
    for endpoint in endpoints {
        let host = endpoint.host();
        let refusal = || {
            format!(
                "the console's users are a file on the server, which {host} does not reach: run the command there, or use ssh://"
            )
        };
        servers.push((host, endpoint.ssh_address().with_context(refusal)?));
    }
    let password = match verb {
        ConsoleUserCommand::Adduser { .. } => prompt_new_password()? + "\n",
        _ => String::new(),
    };
    let words = remote_user_command(verb)?;
    let mut failed = false;
    for (host, ssh) in servers {
        match ssh.run(&words, password.as_bytes()).await {
            Ok(output) if output.status.success() => {
                match verb {
                    ConsoleUserCommand::Adduser { name, .. } => eprintln!("{host}: saved the user {name}"),
                    ConsoleUserCommand::Rmuser { name, .. } => eprintln!("{host}: removed the user {name}"),
                    ConsoleUserCommand::Users(_) => eprintln!("{host}:"),
                }
                print!("{}", String::from_utf8_lossy(&output.stdout));
                continue;
            }
            Ok(output) => eprintln!("{host}: {}", String::from_utf8_lossy(&output.stderr).trim_end()),
            Err(error) => eprintln!("{host}: {error:#}"),
        }
        failed = true;
    }
    if failed { Err(CommandError::Code(1)) } else { Ok(()) }
}

fn remote_user_command(verb: &ConsoleUserCommand) -> anyhow::Result<Vec<&str>> {
    let (arguments, file) = match verb {
        ConsoleUserCommand::Adduser { role, name, file } => (vec!["adduser", "--role", role, "--", name], file),
        ConsoleUserCommand::Rmuser { name, file } => (vec!["rmuser", "--", name], file),
        ConsoleUserCommand::Users(file) => (vec!["users"], file),
    };
    let path = file.users.to_str().context("--users: the path is not UTF-8")?;
    // The server's own current context must not send the command on to yet another host.
    Ok([&["skep", "--context", "default", "console", arguments[0], "--users", path], &arguments[1..]].concat())
}

fn prompt_new_password() -> anyhow::Result<String> {
    let password = prompt_secret("Password: ")?;
    ensure!(!terminal::input_is_terminal() || prompt_secret("Again: ")? == password, "the passwords differ");
    Ok(password)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{SkepCli, TopLevelCommand};

    fn parse(words: &[&str]) -> ConsoleUserCommand {
        match SkepCli::parse_command_line(words).unwrap().verb {
            TopLevelCommand::Console(flags) => flags.verb.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_server_gets_the_command_that_was_typed() {
        for typed in
            [&["adduser", "--role", "change", "--", "-x y"][..], &["rmuser", "anna"], &["users", "--users", "/a b"]]
        {
            let verb = parse(&[&["skep", "console"], typed].concat());
            assert_eq!(format!("{:?}", parse(&remote_user_command(&verb).unwrap())), format!("{verb:?}"));
        }
    }

    #[tokio::test]
    async fn users_cannot_be_managed_over_tcp() {
        let endpoints = [Endpoint::parse("tcp://127.0.0.1:1", None).unwrap()];
        let error = manage_remote_users(&endpoints, &parse(&["skep", "console", "users"])).await.unwrap_err();
        assert!(error.to_string().contains("run the command there"), "{error}");
    }
}
