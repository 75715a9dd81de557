<?php
// A must-use plugin that keeps WordPress from sending mail, pings, update checks or any other request.
add_filter('pre_http_request', fn () => new WP_Error('offline', 'The tests send no requests.'));
add_filter('pre_wp_mail', '__return_true');
foreach (['wp_version_check', 'wp_update_plugins', 'wp_update_themes'] as $check) {
    remove_action($check, $check);
}
