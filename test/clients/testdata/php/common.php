<?php

/** Loads phpredis and the given packages from the include path, or skips the test. */
function load(string ...$packages): void
{
    if (!extension_loaded('redis')) {
        echo "phpredis is not installed\n";
        exit(77);
    }
    foreach ($packages as $package) {
        if (!stream_resolve_include_path("$package/autoload.php")) {
            echo "$package is not installed\n";
            exit(77);
        }
        require_once "$package/autoload.php";
    }
    echo 'phpredis ', phpversion('redis'), "\n";
}

/** Fails the test unless the values are identical. The stack trace shows the line. */
function same($want, $got): void
{
    if ($want !== $got) {
        throw new Exception('got ' . var_export($got, true) . ', want ' . var_export($want, true));
    }
}

function servers(): array
{
    return explode(',', getenv('SERVERS'));
}
