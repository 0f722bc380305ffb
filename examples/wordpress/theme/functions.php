<?php
add_action('after_setup_theme', fn () => add_theme_support('title-tag'));
add_action('wp_enqueue_scripts', fn () => wp_enqueue_style('mine', get_stylesheet_uri()));
