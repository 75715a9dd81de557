<?php
// WordPress's configuration for the tests. The environment gives each node its database.
define('DB_NAME', 'wordpress');
define('DB_DIR', dirname(getenv('WORDPRESS_DATABASE')));
define('DB_FILE', basename(getenv('WORDPRESS_DATABASE')));
define('SQLITE_JOURNAL_MODE', 'WAL');
define('DISABLE_WP_CRON', true);

define('WP_HOME', getenv('WORDPRESS_URL'));
define('WP_SITEURL', WP_HOME);
foreach (['AUTH', 'SECURE_AUTH', 'LOGGED_IN', 'NONCE'] as $use) {
    define("{$use}_KEY", "used-only-by-tests-$use-key");
    define("{$use}_SALT", "used-only-by-tests-$use-salt");
}

// Application passwords otherwise need HTTPS.
define('WP_ENVIRONMENT_TYPE', 'local');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('AUTOMATIC_UPDATER_DISABLED', true);

$table_prefix = 'wp_';
defined('ABSPATH') || define('ABSPATH', __DIR__ . '/');
require_once ABSPATH . 'wp-settings.php';
