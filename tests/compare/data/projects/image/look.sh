# Prints lines of KIND=VALUE about the mounted files, or about which service each of the given names leads to.
action=$1
shift
case $action in
read)
    for file in $(find /mnt /run/secrets /config -type f 2> /dev/null); do
        echo "content=$file $(cat "$file" 2>&1 | tr '\n' ' ' | sed 's/ $//')"
    done
    ;;
write)
    for path in /mnt/*; do
        [ -d "$path" ] && path=$path/written
        if (echo row >> "$path") 2> /dev/null; then echo "writes=$path yes"; else echo "writes=$path no"; fi
    done
    ;;
reach)
    for name in "$@"; do
        echo "reaches=$name $(timeout 5 wget -qO- "http://$name:8000/" 2> /dev/null || echo nothing)" &
    done
    wait
    ;;
esac
