//! The console's users file. Each line is `NAME:ROLE:HASH`, with the hash in the standard Argon2id string format.

use anyhow::{Context, Result, anyhow, bail, ensure};
use argon2::{Argon2, PasswordHash, PasswordHasher, PasswordVerifier};
use skep_os::AtomicFile;
use std::io::ErrorKind;
use std::path::Path;

const PASSWORD_LENGTH_MIN: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserRole {
    Look,
    Change,
}

impl UserRole {
    /// Parses a role name.
    ///
    /// # Errors
    /// The name is not `look` or `change`, nor `view` or `admin`, which identities have for the same.
    pub fn parse(word: &str) -> Result<Self> {
        match word {
            "look" | "view" => Ok(Self::Look),
            "change" | "admin" => Ok(Self::Change),
            _ => bail!("the role is look or change"),
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Look => "look",
            Self::Change => "change",
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub role: UserRole,
    hash: String,
}

impl User {
    /// Creates a user and hashes the password.
    ///
    /// # Errors
    /// The name is invalid or the password is too short.
    pub fn new(name: &str, role: UserRole, password: &str) -> Result<Self> {
        let is_plain = |letter: char| letter.is_alphanumeric() || "_.@+-".contains(letter);
        ensure!(!name.is_empty() && name.chars().all(is_plain), "user {name:?}: a name has letters, digits and _.@+-");
        ensure!(
            password.chars().count() >= PASSWORD_LENGTH_MIN,
            "a password has at least {PASSWORD_LENGTH_MIN} characters"
        );
        Ok(Self { name: name.to_owned(), role, hash: hash_password(password)? })
    }
}

fn hash_password(password: &str) -> Result<String> {
    let salt: [u8; 16] = rand::random();
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    Ok(hash.map_err(|error| anyhow!("{error}"))?.to_string())
}

/// Returns the user if the name and password match. An unknown name takes as long to check as a wrong password, so that
/// timing does not reveal which users exist.
pub(crate) fn authenticate(users: Vec<User>, name: &str, password: &str) -> Option<User> {
    let Some(user) = users.into_iter().find(|user| user.name == name) else {
        // The hash is computed only for the time that it takes.
        let _ = std::hint::black_box(hash_password(password));
        return None;
    };
    Argon2::default().verify_password(password.as_bytes(), &PasswordHash::new(&user.hash).ok()?).ok()?;
    Some(user)
}

/// Reads the users file. A missing file means no users.
///
/// # Errors
/// The file cannot be read, or a line is malformed.
pub fn read_users_file(path: &Path) -> Result<Vec<User>> {
    let users = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(anyhow!("it is not UTF-8: save it as such")),
        text => text.map_err(Into::into).and_then(|text| parse_users_file(&text)),
    };
    users.with_context(|| path.display().to_string())
}

fn parse_users_file(text: &str) -> Result<Vec<User>> {
    let user = |line: &str| match line.split(':').map(str::trim).collect::<Vec<_>>()[..] {
        [name, role, hash] if hash.starts_with("$argon2") && PasswordHash::new(hash).is_ok() => {
            Ok(User { name: name.to_owned(), role: UserRole::parse(role)?, hash: hash.to_owned() })
        }
        _ => bail!("it is not NAME:ROLE:HASH, as skep console adduser writes it"),
    };
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').split(['\n']).map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(number, line)| user(line).with_context(|| format!("line {number}"))).collect()
}

/// Atomically replaces the users file.
///
/// # Errors
/// The file cannot be written.
pub fn write_users_file(path: &Path, users: &[User]) -> Result<()> {
    let lines: Vec<String> =
        users.iter().map(|user| format!("{}:{}:{}\n", user.name, user.role.as_str(), user.hash)).collect();
    let written = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    written
        .and_then(|()| AtomicFile::new(path).mode(0o600).write(lines.concat().as_bytes()))
        .with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_version_0_4_wrote_still_opens() {
        let line = "ops:look:$argon2id$v=19$m=19456,t=2,p=1$JpZctAwd4Sv4kOxMhbE7qA$f9G90Forx1h2ODFK1EfuGxnNQGWwhcm3akV8BuVsYio";
        assert!(authenticate(parse_users_file(line).unwrap(), "ops", "twelve chars").is_some());
    }

    #[test]
    fn only_the_password_opens_and_any_editor_may_save_the_file() {
        let user = User::new("ops", UserRole::Look, "twelve chars").unwrap();
        assert!(user.hash.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"));
        let users = parse_users_file(&format!("\u{feff}# ours\r\n\r\nops : look : {} \r\n", user.hash)).unwrap();
        assert!(authenticate(users.clone(), "ops", "twelve chars") == Some(user));
        assert!(
            authenticate(users.clone(), "ops", "twelve charS").is_none()
                && authenticate(users, "other", "twelve chars").is_none()
        );
        assert!(
            format!("{:#}", parse_users_file("\nops:look:clear").err().unwrap()).starts_with("line 2: it is not NAME")
        );
        assert!(
            User::new("a:change", UserRole::Look, "twelve chars").is_err()
                && User::new("a", UserRole::Look, "short").is_err()
        );
    }
}
