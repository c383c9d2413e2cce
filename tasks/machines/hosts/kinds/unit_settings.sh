# shellcheck shell=sh
# What the systemd unit "$etcd_runs" would start, with the functions of member_settings.sh.
: "${etcd_runs?}"

etcd_user() { unit_user "$etcd_runs"; }

# Arguments: settings of the unit. Prints those that have a value, one a line, as in a unit file.
etcd_unit_settings() {
  for etcd_key; do systemctl show -p "$etcd_key" -- "$etcd_runs"; done | sed '/=$/d; s/=!/=-/'
}

# Reads NAME=value lines in the syntax of systemd's environment files. Arguments: a unit's Environment, and its command
# line. Prints the variables of etcd, then the words of that command, one a line. Only variables are expanded.
etcd_unit_words() {
  etcd_environment=$1 etcd_command=$2 awk '
    # Removes quotes and backslashes; with `separate`, blanks end a word. Fills `words`, and sets `quote` if one is open.
    function unquote(text, separate,    count, at, char) {
      split("", words); count = 1; quote = ""
      for (at = 1; at <= length(text); at++) {
        char = substr(text, at, 1)
        if (char == "\\" && quote != "\047") words[count] = words[count] substr(text, ++at, 1)
        else if (char == quote) quote = ""
        else if (!quote && char ~ /["\047]/ && (separate || words[count] == "")) quote = char
        else if (!quote && separate && char ~ /[ \t]/) count += (words[count] != "")
        else words[count] = words[count] char
      }
      return count
    }
    BEGIN {
      count = unquote(ENVIRON["etcd_environment"], 1)
      for (n = 1; n <= count; n++) if (at = index(words[n], "=")) values[substr(words[n], 1, at - 1)] = substr(words[n], at + 1)
    }
    /^[ \t]*[A-Za-z_][A-Za-z0-9_]*[ \t]*=/ {
      at = index($0, "="); name = substr($0, 1, at - 1); value = substr($0, at + 1)
      gsub(/[ \t]/, "", name); gsub(/^[ \t]+|[ \t\r]+$/, "", value)
      while (1) {
        continued = sub(/\\$/, "", value); unquote(value, 0)
        if (!continued && !quote || (getline line) <= 0) break
        value = value (continued ? "" : " ") line
      }
      values[name] = words[1]
    }
    END {
      for (name in values) if (name ~ /^ETCD_/) print name "=" values[name]
      rest = ENVIRON["etcd_command"]; command = ""
      while (match(rest, /\$[{]?[A-Za-z_][A-Za-z0-9_]*[}]?/)) {
        name = substr(rest, RSTART, RLENGTH); gsub(/[${}]/, "", name)
        command = command substr(rest, 1, RSTART - 1) values[name]; rest = substr(rest, RSTART + RLENGTH)
      }
      count = unquote(command rest, 1)
      for (n = 1; n <= count; n++) if (words[n] != "") print words[n]
    }'
}

# Whether etcd_given is exact: the unit starts etcd itself, and without variables that only systemd knows.
has_plain_command() {
  systemctl show -p ExecStart --value "$etcd_runs" | grep -v _DIRECTORY | grep -q '^{ path=[^ ]*/etcd '
}

etcd_given() {
  etcd_name=$(systemctl show -p ExecStart --value "$etcd_runs")
  etcd_name=${etcd_name#*argv\[\]=} etcd_name=${etcd_name%% ; ignore_errors=*}
  systemctl show -p EnvironmentFiles --value "$etcd_runs" | sed 's/ (ignore_errors=.*//' | while IFS= read -r etcd_file; do
    [ ! -f "$etcd_file" ] || head -c 1048576 -- "$etcd_file"
    echo
  done | etcd_unit_words "$(systemctl show -p Environment --value "$etcd_runs")" "$etcd_name" |
    etcd_settings '' "$(etcd_unit_settings WorkingDirectory | sed 's/^[^=]*=-*//')"
}
