//! The commands in `atoll help`, grouped by task.

use clap::Command;

const GROUPS: [(&str, &str); 7] = [
    ("Run nodes", "dev serve"),
    (
        "Keys and values",
        "put get delete scan history watch txn increment counter set import export",
    ),
    ("Coordination", "lock semaphore elect lease"),
    ("Messages and jobs", "pub sub request stream job"),
    ("Operate a cluster", "keyspace compact cluster clients backup doctor"),
    ("Security", "auth user role certs"),
    ("Tools", "context bench sim completions"),
];

/// Replaces the one list of commands in the help of `program`.
pub(crate) fn grouped(program: Command) -> Command {
    let (heading, literal) =
        (program.get_styles().get_header(), program.get_styles().get_literal());
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        text += &format!("\n{heading}{group}:{heading:#}\n");
        for command in names.split(' ').filter_map(|name| program.find_subcommand(name)) {
            let (name, about) =
                (command.get_name(), command.get_about().cloned().unwrap_or_default());
            let aliases = command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]"));
            text += &format!(
                "  {literal}{name:12}{literal:#} {about}{}\n",
                aliases.collect::<String>()
            );
        }
    }
    text += &format!("  {literal}{:12}{literal:#} Print the help of a command\n", "help");
    text += &format!("\n{heading}Options:{heading:#}\n{{options}}");
    program.help_template(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_is_listed_once() {
        let mut program = crate::program();
        let help = program.render_help().to_string();
        for name in program.get_subcommands().map(clap::Command::get_name) {
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name} in {help}");
        }
    }
}
