#!/bin/sh
# Checks the console's pages in a folder with node_modules, a copy of web/ and the files beside this one.
set -e
while read -r ours theirs; do
  cmp "web/vendor/$ours" "node_modules/$theirs"
done <<END
xterm.js @xterm/xterm/lib/xterm.mjs
xterm.css @xterm/xterm/css/xterm.css
xterm-fit.js @xterm/addon-fit/lib/addon-fit.mjs
uplot.js uplot/dist/uPlot.esm.js
uplot.css uplot/dist/uPlot.min.css
END
node node_modules/typescript/bin/tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2024 \
  --module esnext --moduleResolution bundler --lib es2024,dom,dom.iterable web/main.js
node node_modules/eslint/bin/eslint.js web browser.js driver.js last_night.js
