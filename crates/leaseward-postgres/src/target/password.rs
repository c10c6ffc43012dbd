//! Finds the password: in the password file, the URL, `PGPASSWORD` or a `.pgpass` file, in this order.

use std::env;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::url::Options;
use crate::error::DatabaseError;

pub(super) fn find(
    file: Option<&Path>,
    options: &Options,
    host: &str,
    port: u16,
) -> Result<Option<String>, DatabaseError> {
    if let Some(file) = file {
        return Ok(Some(read(file)?.trim_end_matches(['\r', '\n']).to_owned()));
    }
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(password) = options.get("password").map(str::to_owned).or_else(|| variable("PGPASSWORD")) {
        return Ok(Some(password));
    }

    let configured = options.get("passfile").map(PathBuf::from).or_else(|| variable("PGPASSFILE").map(PathBuf::from));
    // Like libpq, ignore a default file that others can read.
    let is_private = |file: &PathBuf| file.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 == 0);
    let Some(file) = configured.or_else(|| Some(env::home_dir()?.join(".pgpass")).filter(is_private)) else {
        return Ok(None);
    };

    let text = read(&file)?;
    let port = port.to_string();
    let password_for = |host| look_up(&text, [host, &port, options.database(), options.user()]);
    Ok(password_for(host).or_else(|| password_for("localhost").filter(|_| host.starts_with('/'))))
}

fn read(file: &Path) -> Result<String, DatabaseError> {
    leaseward_os::read_text(file)
        .map_err(|error| DatabaseError::Setup(format!("cannot read the password file {}: {error}", file.display())))
}

/// Returns the password of the first line that matches the host, port, database and user.
pub(super) fn look_up(pgpass: &str, key: [&str; 4]) -> Option<String> {
    pgpass.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let (mut fields, mut characters) = (vec![String::new()], line.chars());
        while let Some(character) = characters.next() {
            match character {
                ':' => fields.push(String::new()),
                '\\' => fields.last_mut()?.push(characters.next().unwrap_or('\\')),
                other => fields.last_mut()?.push(other),
            }
        }
        let matches = fields.iter().zip(key).all(|(field, key)| field == "*" || field == key);
        fields.into_iter().nth(4).filter(|_| matches)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_pgpass_line_counts() {
        let pgpass = "# a:1:d:u:no\n\na:2:d:u:no\na:*:d:u:p\\:w\\\\\r\n*:*:*:u:any\n";
        assert_eq!(look_up(pgpass, ["a", "1", "d", "u"]).unwrap(), "p:w\\");
        assert_eq!(look_up(pgpass, ["b", "1", "d", "u"]).unwrap(), "any");
        assert_eq!(look_up(pgpass, ["a", "1", "d", "v"]), None);
    }
}
