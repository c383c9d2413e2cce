# shellcheck shell=sh
# Prepares the upload of the file $f in the directory $d through the temporary file $p; needs the function sum_of.
# Prints "done" if the file is complete. Otherwise prints the size of the temporary file.
# Deletes temporary files of other content.
: "${d?}" "${f?}" "${p?}" "${size?}" "${sum?}"

[ -d "$d" ] || (umask 022; mkdir -p -- "$d")
if [ -f "$f" ] && [ "$(stat -c %s -- "$f")" -eq "$size" ]; then
  if [ "$(sum_of "$f")" = "$sum" ]; then echo "done"; exit 0; fi
fi
for old in "${p%????????}"????????; do [ "$old" = "$p" ] || [ ! -e "$old" ] || rm -f -- "$old"; done
received=0; [ ! -f "$p" ] || received=$(stat -c %s -- "$p")
free=$(df --output=avail -B1 -- "$d" | tail -n 1)
if [ "$((size - received))" -gt "$free" ]; then
  echo "$f needs $((size - received)) bytes more, there are $free free on $(df --output=target -- "$d" | tail -n 1)" >&2
  exit 73
fi
echo "$received"
