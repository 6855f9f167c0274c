//! Parses the command line, and refuses a secret in a wrong argument before anything repeats it.

use std::any::TypeId;
use std::path::PathBuf;

use atoll_base::secret;
use clap::{Arg, ArgMatches, Command};

/// No argument of these commands is data. Elsewhere, a value that is stored may well be a secret.
const COMMANDS_WITHOUT_DATA: [&str; 5] = ["backup", "context", "dev", "doctor", "serve"];
/// The ids of the arguments that name a place and are not of the type of paths.
const PLACES: [&str; 2] = ["inputs", "output"];

/// Exits after the help and after an ordinary mistake. Returns an error for a secret.
pub(crate) fn parse(mut program: Command) -> Result<ArgMatches, String> {
    let matches = match program.try_get_matches_from_mut(std::env::args_os()) {
        Ok(matches) => matches,
        Err(error) => match secret::check(&error.to_string()) {
            Err(refusal) if error.use_stderr() => {
                return Err(format!("an argument is refused: {}", refusal.message));
            }
            _ => error.exit(),
        },
    };
    let first = matches.subcommand_name().unwrap_or_default();
    let is_checked = |arg: &Arg| COMMANDS_WITHOUT_DATA.contains(&first) || is_place(arg);
    let (mut command, mut given) = (&program, &matches);
    while let Some((name, inner)) = given.subcommand()
        && let Some(found) = command.find_subcommand(name)
    {
        (command, given) = (found, inner);
        let mut checked = command.get_arguments().filter(|arg| is_checked(arg));
        checked.try_for_each(|arg| check(arg, given))?;
    }
    Ok(matches)
}

fn is_place(arg: &Arg) -> bool {
    let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
    is_path || is_address(arg) || PLACES.contains(&arg.get_id().as_str())
}

fn is_address(arg: &Arg) -> bool {
    arg.get_id() == "endpoints"
}

fn check(arg: &Arg, given: &ArgMatches) -> Result<(), String> {
    let id = arg.get_id().as_str();
    let check = if is_address(arg) { secret::check_address } else { secret::check };
    let mut values = given.try_get_raw(id).ok().flatten().into_iter().flatten();
    values.try_for_each(|value| check(&value.to_string_lossy())).map_err(|refusal| {
        let name = arg.get_long().map_or(id.to_uppercase(), |long| format!("--{long}"));
        format!("{name}: {}", refusal.message)
    })
}
