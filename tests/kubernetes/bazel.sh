# A Bazel build that goes on until a scenario lets it finish.

# Bazel depends on these modules. Empty ones are enough, and nothing is downloaded.
create_workspace() { # DIRECTORY
  local module
  cp -r tests/kubernetes/workspace "$1"
  touch "$1/MODULE.bazel"
  for module in apple_support buildozer platforms protobuf rules_{cc,java,license,python,shell} zlib; do
    mkdir -p "$1/modules/$module"
    echo "module(name = '$module')" >"$1/modules/$module/MODULE.bazel"
    echo "common --override_module=$module=%workspace%/modules/$module" >>"$1/.bazelrc"
  done
  mkdir "$1/modules/platforms/host"
  echo "platform(name = 'host', visibility = ['//visibility:public'])" >"$1/modules/platforms/host/BUILD"
  echo 'HOST_CONSTRAINTS = []' >"$1/modules/platforms/host/constraints.bzl"
  echo modules >"$1/.bazelignore"
}

# The number of links that the build's chains have reached.
build_progress() { find "$state/bazel" -name '*.seconds' -type f 2>/dev/null | wc -l; }

build_has_passed() { # PROGRESS
  kill -0 "$bazel" || fail "Bazel has ended: $(tail -n 15 "$state/logs/bazel.log")"
  (($(build_progress) > $1))
}

# Starts the build in a person's directory, with that person's login.
start_build() { # NAME [FLAG...]
  local home=$state/$namespace/$1
  workspace=$home/workspace
  mkdir -p "$home"
  [[ -d $workspace ]] || create_workspace "$workspace"
  rm -rf "$state/bazel"
  echo 6 >"$state/seconds"
  env --chdir "$workspace" -u XDG_CONFIG_HOME HOME="$home" "$HOME/.local/share/ringforge/bazel-9/bin/bazel" \
    --nosystem_rc --output_user_root "$state/bazel" build //:all --define "seconds_file=$state/seconds" \
    --remote_default_exec_properties "container-image=$action_image" "${@:2}" >"$state/logs/bazel.log" 2>&1 &
  bazel=$!
  eventually build_has_passed 6
}

build_goes_on() { eventually build_has_passed $(($(build_progress) + 6)); }

# Checks that the build succeeds, and that every output is correct.
finish_build() {
  local name
  echo 0 >"$state/seconds.new"
  mv "$state/seconds.new" "$state/seconds"
  wait "$bazel" || fail "Bazel failed: $(tail -n 15 "$state/logs/bazel.log")"
  grep 'processes:' "$state/logs/bazel.log"
  for name in {a..f}; do diff <(seq -f "$name-%g.txt" 0 59) "$workspace/bazel-bin/$name-59.txt"; done
}
