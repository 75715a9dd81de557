<?php
// Creates the site in the working directory, and prints its version and the administrator's password for the API.
define('WP_INSTALLING', true);
require 'wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

$site = wp_install('News', 'admin', 'ada@example.invalid', false, '', 'marmot-test-password');
update_option('ping_sites', '');
update_option('default_pingback_flag', 0);
$wp_rewrite->set_permalink_structure('/%postname%/');
$wp_rewrite->flush_rules(false);
[$password] = WP_Application_Passwords::create_new_application_password($site['user_id'], ['name' => 'tests']);
echo json_encode(['version' => $wp_version, 'password' => $password]);
